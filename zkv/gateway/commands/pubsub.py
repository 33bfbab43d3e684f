"""The commands of the group pubsub."""
