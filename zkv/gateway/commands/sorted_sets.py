"""The commands of the group sorted_sets."""
