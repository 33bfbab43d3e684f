"""The commands of the group lists."""
