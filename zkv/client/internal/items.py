"""The stored form of a collection's items, in which the tools read, convert and write them."""

from zkv.client.collections.elements import checked_number, packed_element, unpacked_element
from zkv.client.collections.stored_items import JOB_LENGTH, Item, ItemPages, adding_call, first_items
