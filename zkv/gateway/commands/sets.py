"""The commands of the group sets."""
