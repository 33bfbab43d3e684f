"""The commands of the group streams."""
