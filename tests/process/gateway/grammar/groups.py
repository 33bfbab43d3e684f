"""Consumer groups, and the commands that change a stream beneath them.

An entry is idle either for a moment or, after `XCLAIM … IDLE` or `TIME`, for hours. No threshold lies near either.
test_groups_against_redis.py replaces `entry` and `pending` by the ids that exist, adds XSETID, and checks the
masked `lag` and `entries-read`.
"""

import time

from tests.support.gateway import Typed

HOUR_MS = 3_600_000
WORDS = {
    "stream": [b"a", b"a", b"a", b"b"],
    "group": [b"g", b"g", b"g", b"h"],
    "any_group": [b"g", b"h", b"", "é".encode(), b"\xff"],
    "consumer": [b"ann", b"ann", b"bob", b"bob", b"", b"\xff"],
    "entry": [b"0-0", b"9-0", b"9-1", b"9-2", b"9-3", b"9-5", b"9-8", b"9-40"],
    "pending": [b"9-0", b"9-1", b"9-2", b"9-3", b"9-4"],
    "after": [b"(0-0", b"(9-1", b"(9-3"],
    "batch": [b"1", b"1", b"2", b"3", b"5", b"300"],
    "idle": [b"0", b"0", b"%d" % HOUR_MS],
    "long_ago": [b"%d" % (2 * HOUR_MS), b"%d" % (5 * HOUR_MS)],
}
_CLAIM = "xclaim <stream> <group> <consumer>"
_READ = "xreadgroup group <group> <consumer>"
TEMPLATES = [
    *14 * ["xadd <stream> 9-* <name> <value>"],
    "xadd <stream> maxlen 4|8|600 9-* <name> <value>",
    "xtrim <stream> maxlen 0|3|6|500",
    "xtrim <stream> minid <entry>|<pending>",
    *2 * ["xdel <stream> <entry>|<pending> [<entry> <pending>]"],
    *3 * ["xgroup create <stream> <group> 0|$|<entry> [mkstream]"],
    "xgroup create <key> <any_group> 0|$ [mkstream] [entriesread <index>]",
    "xgroup setid <stream> <group> 0|$|<entry>|<pending>",
    "xgroup setid <stream> <any_group> -|+|<entry> [entriesread <index>]",
    "xgroup destroy <key> <any_group>",
    "xgroup createconsumer|delconsumer <stream> <group> <consumer>",
    *7 * [f"{_READ} count <batch> streams <stream> >"],
    f"{_READ} [count <count>] [noack] streams <stream> >",
    *2 * [f"{_READ} [count <batch>] streams <stream> 0|<pending>"],
    f"{_READ} [noack] count <batch> streams a a|b|<key> >|>|0 >|>|0|$",
    *2 * ["xack <stream> <group> <pending> [<pending> <entry>]"],
    "xpending <stream> <group>",
    "xpending <stream> <group> [idle <idle>] - + <batch> [<consumer>]",
    "xpending <stream> <group> -|<pending>|<after> +|<pending>|<after> <index> [<consumer>]",
    *2 * [f"{_CLAIM} <idle> <pending> [<pending> <entry>] [justid]"],
    *2 * [f"{_CLAIM} 0 <pending> [<pending>] idle <long_ago> [retrycount <index>] [justid]"],
    f"{_CLAIM} <idle> <entry> [<entry>] force [justid] [lastid <entry>]",
    f"{_CLAIM} 0 <pending> [time 1|-1|99999999999999] [lastid <entry>]",
    *3 * ["xautoclaim <stream> <group> <consumer> <idle> 0|-|<pending>|<after> [count <batch>] [justid]"],
    "xinfo stream|groups <stream>",
    "xinfo stream <stream> full [count <index>]",
    "xinfo consumers <stream> <group>",
    "xack|xpending <key> <any_group> [<entry>]",
    "xclaim|xautoclaim <key> <any_group> <consumer> 0 <entry>",
    "xinfo stream|groups|consumers <key> [<any_group>]",
    "xread streams <stream> <entry>|$",
]


def _hours(idle_ms):
    return round(idle_ms / HOUR_MS) if idle_ms < 100 * HOUR_MS else "years"


def _hours_since(time_ms):
    return _hours(time.time() * 1000 - time_ms)


def _is_map(reply):
    return isinstance(reply, Typed) and reply.kind == "%"


def fields_of(reply):
    """Return a map of either protocol as a dict."""
    items = reply.value if _is_map(reply) else reply
    return dict(zip(items[::2], items[1::2], strict=True))


def _masked(_):
    return None


def _each(normalize):
    """XINFO uses the same names for a number and, with FULL, for a list."""
    return lambda value: list(map(normalize, value)) if isinstance(value, list) else value


def _description(reply):
    """Normalize what XINFO says about a stream, a group or a consumer. The order of the fields is kept."""
    return _is_map(reply), [
        (name, _FIELDS.get(name, lambda same: same)(value)) for name, value in fields_of(reply).items()
    ]


_FIELDS = {
    **dict.fromkeys([b"radix-tree-keys", b"radix-tree-nodes", b"lag", b"entries-read"], _masked),
    **dict.fromkeys([b"groups", b"consumers"], _each(_description)),
    b"idle": _hours,
    b"seen-time": _hours_since,
    b"pending": _each(lambda row: [*row[:-2], _hours_since(row[-2]), row[-1]]),
}


def _xinfo(request, reply):
    if isinstance(reply, Typed) and not _is_map(reply):
        return reply
    return _description(reply) if request[1] == b"stream" else list(map(_description, reply))


def _xpending(request, reply):
    if len(request) == 3 or not isinstance(reply, list):
        return reply
    return [[entry_id, consumer, _hours(idle_ms), tries] for entry_id, consumer, idle_ms, tries in reply]


def _xreadgroup(request, reply):
    """For a stream that is named twice, Redis repeats a key in its map. Clients keep the last value."""
    return fields_of(reply) if _is_map(reply) else reply


def _has_known_subcommand(request):
    """The gateway has its own error for a subcommand that it does not offer."""
    return len(request) == 1 or request[1] in _SUBCOMMANDS[request[0]]


_SUBCOMMANDS = {
    b"xgroup": b"create setid destroy createconsumer delconsumer".split(),
    b"xinfo": b"stream groups consumers".split(),
}
NORMALIZERS = {"xinfo": _xinfo, "xpending": _xpending, "xreadgroup": _xreadgroup}
COMPARABLE = dict.fromkeys(["xgroup", "xinfo"], _has_known_subcommand)
