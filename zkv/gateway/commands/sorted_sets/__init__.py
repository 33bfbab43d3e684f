"""The commands on sorted sets.

items      add, find and remove single members
ranges     ranges by rank, by score and by name
intervals  converts the bounds of a range
algebra    unions, intersections and differences
"""

from zkv.gateway.commands.sorted_sets import algebra, items, ranges

__all__ = ["algebra", "items", "ranges"]
