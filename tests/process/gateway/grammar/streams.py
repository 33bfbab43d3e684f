"""Ids from the clock, and what `~` removes, differ from Redis. The directed tests cover them."""

WORDS = {
    "id": [b"0", b"1", b"1-1", b"2-0", b"2-5", b"3", b"7-18446744073709551615", b"9-1"],
    "new": [b"0-*", b"1-1", b"2", b"2-*", b"3-*", b"7-18446744073709551615", *[b"9-*"] * 4],
    "bound": [b"-", b"+", b"0", b"2", b"(2", b"(0-0", b"2-1", b"(9-0", b"9"],
}
TEMPLATES = [
    *["xadd <key> [nomkstream] <new> <name> <value> [<name> <value>]"] * 3,
    "xadd <key> maxlen [=] <count> <new> <name> <value>",
    "xadd <key> minid <id> <new> <name> <value>",
    "xtrim <key> maxlen [=] <count> [limit <count>]",
    "xtrim <key> maxlen ~ 1000",
    "xtrim <key> minid <id>",
    "xlen <key>",
    "xrange|xrevrange <key> <bound> <bound> [count <count>]",
    "xrange <key> - +",
    "xread [count <count>] streams <key> <id>|$",
    "xread [count <count>] streams a b <id>|$ <id>",
]
