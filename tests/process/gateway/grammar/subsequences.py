WORDS = {
    "sequence": [
        b"",
        b"a",
        b"ab",
        b"ba",
        b"abcabba",
        b"cbabac",
        b"bbaaccabcabcaacb",
        b"acacbbbacabbca",
        b"\xffa\0b",
        b"12",
    ]
}
TEMPLATES = [
    "set|append <key> <sequence>",
    "mset <key> <sequence> <key> <sequence>",
    "lcs <key> <key> [len]",
    *2 * ["lcs <key> <key> IDX [minmatchlen <index>] [withmatchlen]"],
    "lcs <key> <key> [minmatchlen 2] [withmatchlen] [len] [idx]",
]
