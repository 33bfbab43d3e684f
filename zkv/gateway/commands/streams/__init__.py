"""The commands on streams and their consumer groups.

ids, entries   parse ids, and show entries
errors         the errors that the commands on groups share
verbs          the plans that call the verbs of a stream, page by page
adding         XADD, XTRIM, XDEL and XSETID
ranges         XLEN, XRANGE and XREVRANGE
reading        XREAD, and the arguments that it shares with XREADGROUP
groups         XGROUP
delivering     XREADGROUP
pending        XACK, XPENDING, XCLAIM and XAUTOCLAIM
info           XINFO
"""

from zkv.gateway.commands.streams import adding, delivering, groups, info, pending, ranges, reading

__all__ = ["adding", "delivering", "groups", "info", "pending", "ranges", "reading"]
