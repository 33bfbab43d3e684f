TEMPLATES = ["get <key>", "set <key> <value>", "mget <key> [<key> <key>]", "mset <key> <value> [<key> <value>]"]
