r"""Format keys for line-oriented output, and parse such lines.

Invariant: `parse_key(key_text(key)) == key` for every string key, and the text contains no line break of any kind. A
plain key is printed unchanged. Any other string is quoted as in bash, `$'a\nb'`, and any other bytes key as in Python,
`b'\xff'`. Spaces and quotes within the quotes are escaped, so that `xargs` never splits a quoted key. A tuple key is
printed as a Python literal, which `zkv.text.tuple_keys` parses.
"""

from __future__ import annotations

import re
import sys
from typing import Final

from zkv.core.keys import TupleKey
from zkv.core.text import decode_text
from zkv.errors import UsageError
from zkv.text.render import encoding_of
from zkv.text.tuple_keys import parse_tuple, tuple_from_json

Key = str | bytes | TupleKey

_QUOTED: Final = re.compile(r"([$b])'((?:[^\\']|\\[\\nrt]|\\x[0-9a-f]{2}|\\u[0-9a-f]{4}|\\U[0-9a-f]{8})*)'")
_SHORT_ESCAPES: Final = {"\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}


def key_text(key: Key) -> str:
    """Return the key as one line. Different keys of the same type give different lines."""
    encoding = encoding_of(sys.stdout)
    if isinstance(key, tuple):
        return repr(key) if _is_visible(repr(key), encoding) else ascii(key)
    text = key if isinstance(key, str) else key.decode(errors="surrogateescape")
    is_legible = text != "" and text == text.strip() and _is_visible(text, encoding)
    if is_legible and not _QUOTED.fullmatch(text):
        return text
    if isinstance(key, bytes):
        return "b'" + "".join(_escaped(chr(byte), "ascii", 0xFF) for byte in key) + "'"
    return "$'" + "".join(_escaped(character, encoding, 0x7F) for character in key) + "'"


def _is_visible(text: str, encoding: str) -> bool:
    return text.isprintable() and text.encode(encoding, "ignore").decode(encoding) == text


def _escaped(character: str, encoding: str, highest_byte: int) -> str:
    if character in _SHORT_ESCAPES:
        return _SHORT_ESCAPES[character]
    if character not in " '\"" and _is_visible(character, encoding):
        return character
    code = ord(character)
    if code <= highest_byte:
        return f"\\x{code:02x}"
    if code <= 0xFFFF:
        return f"\\u{code:04x}"
    return f"\\U{code:08x}"


def parse_key(line: str) -> str | bytes:
    """Return the key that a line of `key_text` stands for. Raises ValueError."""
    found = _QUOTED.fullmatch(line)
    if found is None:
        return line
    text = found[2].encode("ascii", "backslashreplace").decode("unicode_escape")
    return text.encode("latin-1") if found[1] == "b" else text


def is_quoted(text: str) -> bool:
    """Return whether the text looks like a key that `key_text` has quoted."""
    return ("\\" in text or text[1:] == "''") and _QUOTED.fullmatch(text) is not None


def keys_in(data: bytes, *, is_json: bool, of_tuples: bool = False) -> list[Key]:
    """Parse the output of `zkv keys`, skipping empty lines. Raises UsageError."""
    try:
        encoding = encoding_of(sys.stdin)  # `keys` writes in the same encoding
        text = decode_text(data) if encoding in ("utf-8", "ascii") else data.decode(encoding)
    except UnicodeDecodeError as error:
        raise UsageError(f"standard input is not valid text at byte {error.start}: save it as UTF-8") from None
    keys: list[Key] = []
    parse_text = parse_tuple if of_tuples else parse_key
    parse = _key_of_json if is_json else parse_text
    for number, line in enumerate(re.split("\r?\n", text), 1):
        try:
            if line:
                keys.append(parse(line))
        except (ValueError, TypeError, KeyError, RecursionError, UsageError):
            source = "zkv keys"
            if of_tuples:
                source += " --tuple"
            if is_json:
                source += " --json"
            raise UsageError(
                f"invalid key on line {number} of standard input, {line[:60]!r}: use the format of `{source}`"
            ) from None
    return keys


def _key_of_json(line: str) -> Key:
    import base64
    import json

    key = json.loads(line)["key"]
    if isinstance(key, list):
        return tuple_from_json(key)
    return key if isinstance(key, str) else base64.b64decode(key["base64"], validate=True)
