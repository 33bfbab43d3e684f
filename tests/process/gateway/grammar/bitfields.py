WORDS = {
    "width": b"u1 i1 u2 i5 u8 i8 u16 i17 u32 u63 i63 i64".split(),
    "field": b"0 1 7 8 13 64 #0 #1 #3".split(),
    "operand": [b"%d" % number for number in (0, 1, -1, 3, 127, 128, -128, -129, 65535, 2**62, -(2**62), 2**63 - 1)],
}
_WRITE = "[overflow wrap|SAT|fail] set|INCRBY <width> <field> <operand>"
TEMPLATES = [
    *6 * [f"bitfield <key> {_WRITE} [get <width> <field>] [{_WRITE}]"],
    *2 * ["bitfield|bitfield_ro <key> [overflow sat] [get <width> <field>] [GET <width> <field>]"],
    "bitfield <key> overflow wrap|sat|fail incrby i64|u63|i8 0 <by>",
    "bitfield <key> [set u8 0 1] get u8|u8|u64|i65|i0|u|U8|u08 #|#-1|4294967295|4294967296|#536870912",
    f"bitfield_ro <key> {_WRITE}",
    "get|del <key>",
]
