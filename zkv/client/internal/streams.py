"""The stored form of a stream, with its ids and its consumer groups, in which the tools and the gateway copy it."""

from zkv.client.streams.copies import Bounds, GroupPart, group_calls, id_beside, read_stream, writing_calls
from zkv.client.streams.ids import id_text, packed_id
