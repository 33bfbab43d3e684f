"""The timeouts are short, but Redis may notice them a tenth of a second late. So most keys have items."""

WORDS = {"timeout": [b"0.001", b"0.002"]}
TEMPLATES = [
    *["rpush a <value> <value> <value>"] * 3,
    *["zadd b <index> <name> <index> <name>"] * 3,
    "blpop|brpop [<key>] a [<key>] <timeout>",
    "bzpopmin|bzpopmax [<key>] b [<key>] <timeout>",
    "bzmpop <timeout> 2 <key> b min|max [count <count>]",
    "blmpop <timeout> 2 <key> a left|right [count <count>]",
    "blmove a <key> left|right left|right <timeout>",
    "brpoplpush a <key> <timeout>",
]
# Both servers refuse a timeout beyond 64 bits, but Redis 7.0 overflows and calls it negative.
COMPARABLE = dict.fromkeys(
    ["blpop", "brpop", "blmpop", "blmove", "brpoplpush", "bzpopmin", "bzpopmax", "bzmpop"],
    lambda request: b"99999999999999999999" not in request,
)
