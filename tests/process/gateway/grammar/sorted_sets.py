from tests.process.gateway.grammar.hashes import chosen, has_short_numbers
from tests.support.gateway import Typed

WORDS = {
    "zkey": [b"z1", b"z2", b"z3"],
    "score": [b"0", b"1", b"1", b"2", b"-1.5", b"0.25", b"inf", b"-inf"],
    "bound": [b"-inf", b"+inf", b"0", b"(0", b"1", b"(1", b"2", b"(inf", b"-1.5"],
    "lex": [b"-", b"+", b"[", b"[m", b"(m", b"[n", b"(o", b"[m\xff", b"(\xc3", b"[\xff", "[ß".encode()],
    "weight": [b"1", b"2", b"0", b"0.5"],
}
# Redis defines ranges by name only for equal scores, so those have a key of their own.
TEMPLATES = [
    *["zadd <zkey> <score> <name> [<score> <name> <score> <name>]"] * 4,
    "zadd <key> <score> <name>",
    "zadd <zkey> [nx|xx] [gt|lt] [ch] [incr] <score> <name> [<score> <name>]",
    "zadd <zkey> [nx|xx] [gt|lt] incr <score> <name>",
    "zincrby <zkey> <score> <name>",
    "zrem|zmscore <zkey>|<key> <name> [<name>]",
    "zscore|zrank|zrevrank <zkey> <name>",
    "zcard <zkey>|<key>",
    "zcount|zremrangebyscore <zkey> <bound> <bound>",
    "zremrangebyrank <zkey> <index> <index>",
    "zrange|zrevrange <zkey>|<key> <index> <index> [rev] [withscores]",
    "zrange <zkey> <bound> <bound> byscore [rev] [limit <index> <index>] [withscores]",
    "zrangebyscore|zrevrangebyscore <zkey> <bound> <bound> [withscores] [limit <index> <index>]",
    "zrangestore <zkey>|<key> <zkey> <index> <index> [rev]",
    "zrangestore <zkey> <zkey> <bound> <bound> byscore [limit <count> <index>]",
    "zpopmin|zpopmax <zkey>|<key> [<count>]",
    "zmpop 2 <zkey>|<key> <zkey> min|max [count <count>]",
    "zrandmember <zkey> [0|2|50|-3 [withscores]]",
    "zunion|zinter 2 <zkey> <zkey>|plain [weights <weight> <weight>] [aggregate sum|min|max] [withscores]",
    "zunionstore|zinterstore <zkey> 2 <zkey> <zkey>|plain [weights <weight> <weight>] [aggregate sum|min|max]",
    "zdiff 2 <zkey> <zkey>|plain [withscores]",
    "zdiffstore <zkey> 2 <zkey> <zkey>",
    "zintercard 2 <zkey> <zkey> [limit <count>]",
    "sadd plain <name>",
    "zrange names <lex> <lex> bylex [rev] [limit <index> <index>]",
    "zrangebylex|zrevrangebylex names <lex> <lex> [limit <index> <index>]",
    "zlexcount|zremrangebylex names <lex> <lex>",
    "zrangestore <zkey> names <lex> <lex> bylex",
    "zunionstore names 2 <zkey> <zkey> weights 0 0",
]


def canonical(request, reply):
    """Write each score in the shortest form, and -0 as 0."""
    if isinstance(reply, list):
        return [canonical(request, element) for element in reply]
    if isinstance(reply, Typed) and reply.kind == ",":
        return reply._replace(value=canonical(request, reply.value))
    try:
        return repr(float(reply) + 0.0) if isinstance(reply, bytes) else reply
    except ValueError:
        return reply


_WITH_SCORES = "zadd zincrby zscore zmscore zrange zrevrange zrangebyscore zrevrangebyscore zpopmin zpopmax zmpop"
NORMALIZERS = dict.fromkeys([*_WITH_SCORES.split(), "zunion", "zinter", "zdiff"], canonical)
NORMALIZERS["zrandmember"] = lambda request, reply: chosen(
    request, reply if len(request) == 2 else canonical(request, reply)
)


def is_plain(request):
    """Return whether a write keeps scores short, and the scores of `names` equal."""
    has_equal_scores = request[1] != b"names" or request[-3:] == [b"weights", b"0", b"0"]
    return has_short_numbers(request) and has_equal_scores


COMPARABLE = dict.fromkeys(["zadd", "zincrby", "zunion", "zinter", "zdiff", "zunionstore", "zinterstore"], is_plain)
COMPARABLE |= dict.fromkeys(["zrangebylex", "zrevrangebylex"], lambda request: request[1] == b"names")
