from tests.support.gateway import Typed

WORDS = {"field": [b"", b"f", b"g", b"\xff"], "quarters": [b"0", b"1", b"-2.5", b"0.25", b"1e2", b"inf"]}
# A float has less precision than the long double of Redis, so HINCRBYFLOAT has a key of its own with short numbers.
TEMPLATES = [
    *["hset|hmset <key> <field> <value> [<field> <value>]"] * 3,
    "hsetnx <key> <field> <value>",
    "hget|hstrlen|hexists <key> <field>",
    "hdel|hmget <key> <field> [<field>]",
    "hlen|hgetall|hkeys|hvals <key>",
    "hincrby <key> <field> <value>",
    "hincrbyfloat floats <field> <quarters>",
    "hrandfield <key> 0|50 [withvalues]",
]


def unordered(request, reply):
    """Sort a reply whose order Redis leaves open."""
    if isinstance(reply, Typed) and isinstance(reply.value, list):
        return reply._replace(value=unordered(request, reply.value))
    return sorted(reply, key=repr) if isinstance(reply, list) else reply


def unordered_pairs(request, reply):
    if isinstance(reply, Typed):
        return reply._replace(value=unordered_pairs(request, reply.value))
    return sorted(zip(reply[::2], reply[1::2], strict=True))


def chosen(request, reply):
    """Keep only the shape of a random choice, unless it has all items."""
    if isinstance(reply, list) and request[2] != b"50":
        return len(reply)
    return bytes if isinstance(reply, bytes) else unordered(request, reply)


NORMALIZERS = {"hgetall": unordered_pairs, "hkeys": unordered, "hvals": unordered, "hrandfield": chosen}


def has_short_numbers(request):
    return all(len(word) < 16 for word in request)


COMPARABLE = {"hincrbyfloat": lambda request: request[1] == b"floats" and has_short_numbers(request)}
