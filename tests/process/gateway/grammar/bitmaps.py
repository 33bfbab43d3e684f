WORDS = {
    "bitmap": [b"", b"\0", b"\xff", b"\0\0\0", b"\xff\xff\xff", b"\xff\xf0\0", b"\0\x0f\xff\x01", b"ab" * 20, b"12"],
    "edge": [b"%d" % number for number in (0, 1, 2, 3, 7, 8, 12, 23, 24, 999, -1, -2, -9, -100, -999)],
}
TEMPLATES = [
    *3 * ["set <key> <bitmap> [ex 1000]"],
    *3 * ["bitop and|or|XOR|xor <key> <key> [<key> [<key> <key>]]"],
    "bitop not|NOT <key> <key> [<key>]",
    *5 * ["bitpos <key> 0|1 [<edge> [<edge> [bit|BYTE]]]"],
    *2 * ["bitpos <key> 0|1 <edge> <edge> bit"],
    *2 * ["bitcount <key> [<edge> <edge> [bit|byte]]"],
    "get|del <key>",
]
