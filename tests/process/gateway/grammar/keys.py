def _has_expiry(request, reply):
    return min(reply, 0)


TEMPLATES = [
    *3 * ["set <key> <value> [ex 1000]"],
    "del|unlink|exists|touch <key> [<key> <key>]",
    "type <key>",
    "ttl|pttl|expiretime|pexpiretime <key>",
    "persist <key>",
    "expire <key> 1000|0|-5|9223372036854775807 [nx|xx] [nx|xx]",
    "pexpire <key> 1000000|0 [nx|xx]",
    # The two servers need not agree on how nearly equal times compare.
    "expire <key> -5 [xx] gt|lt [gt]",
    "expireat <key> 1|4000000000|-1 [nx|xx]",
    "pexpireat <key> 1|4000000000000",
    *2 * ["rename|renamenx <key> <key>", "copy <key> <key> [replace]"],
]
NORMALIZERS = dict.fromkeys(("ttl", "pttl", "expiretime", "pexpiretime"), _has_expiry)
