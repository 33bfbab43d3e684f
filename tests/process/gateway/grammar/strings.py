import re

WORDS = {
    "by": [b"0", b"1", b"-1", b"5", b"-9223372036854775808", b"9223372036854775807"],
    "half": [b"0.5", b"-1.25", b"3", b"2e1", b"inf"],
    "seconds": [b"1000", b"0", b"-1"],
    "milliseconds": [b"1000000", b"0"],
    "date": [b"1", b"4000000000", b"0"],
    "bit": [b"0", b"1", b"6", b"9", b"23", b"4294967296"],
    "place": [b"0", b"1", b"3", b"536870912"],
}
TEMPLATES = [
    *2 * ["get <key>", "set <key> <value>", "set <key> <value> [nx|xx|NX] [get] [keepttl|xx]"],
    "set <key> <value> [nx|xx] ex <seconds> [get|keepttl|persist]",
    "set <key> <value> px <milliseconds> [nx|xx] [ex <seconds>]",
    "set <key> <value> [get] exat <date> [nx|xx]",
    "set <key> <value> pxat 1|4000000000000",
    "setnx|getset|append <key> <value>",
    "setex <key> <seconds> x",
    "psetex <key> <milliseconds> x",
    "getdel|strlen <key>",
    "getex <key> [persist] [ex <seconds>]",
    "getex <key> exat <date>",
    "mget <key> [<key> <key>]",
    "mset|msetnx <key> <value> [<key> <value>]",
    *2 * ["incr|decr <key>", "incrby|decrby <key> <by>"],
    "set float 0|7|1.5|007|x",
    "incrbyfloat float <half>",
    "getrange|substr <key> <index> <index>",
    "setrange <key> <place> <value>",
    "getbit <key> <bit>",
    "setbit <key> <bit> 0|1",
    "bitcount <key> [<index> <index> [bit|byte]]",
]


def _as_double(request, reply):
    """Redis computes with long doubles, and writes no exponent."""
    return (
        float(reply) if isinstance(reply, bytes) and re.fullmatch(rb"-?([0-9]{17,}|[0-9.]+e\+[0-9]+)", reply) else reply
    )


NORMALIZERS = {
    "incrbyfloat": _as_double,
    "get": lambda request, reply: _as_double(request, reply) if request[1:] == [b"float"] else reply,
}
