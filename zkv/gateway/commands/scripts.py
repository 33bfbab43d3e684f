"""The commands of the group scripts."""
