"""The commands of the group server."""
