from tests.process.gateway.grammar.hashes import chosen, unordered

WORDS = {"member": [b"", b"m", b"n", b"10", "ß".encode(), b"\xfe"]}
TEMPLATES = [
    *["sadd <key> <member> [<member> <member>]"] * 4,
    "srem|smismember <key> <member> [<member>]",
    "sismember <key> <member>",
    "scard|smembers <key>",
    "smove <key> <key> <member>",
    "sunion|sinter|sdiff <key> [<key> [<key>]]",
    "sunionstore|sinterstore|sdiffstore <key> <key> [<key>]",
    "sintercard 2 <key> <key> [limit <count>]",
    "srandmember <key> [0|2|50|-3]",
    "spop absent [<count>]",  # the two servers would pop different members
]
NORMALIZERS = dict.fromkeys(["smembers", "sunion", "sinter", "sdiff"], unordered) | {"srandmember": chosen}
COMPARABLE = {"spop": lambda request: request[1:2] in ([], [b"absent"])}
