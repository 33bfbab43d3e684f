"""The commands on sorted sets."""

from zkv.gateway.commands.sorted_sets import algebra, items, ranges

__all__ = ["algebra", "items", "ranges"]
