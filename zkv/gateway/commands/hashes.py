"""The commands of the group hashes."""
