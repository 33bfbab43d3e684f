"""Random commands. Each module has the templates of one group.

A module defines TEMPLATES, and optionally WORDS and NORMALIZERS. In a template, `[…]` is optional, `a|b` is one of the
alternatives, and `<name>` is one of `WORDS[name]`. `NORMALIZERS[command]` removes from a reply what the manual lists as
a difference from Redis, or what Redis leaves open, such as the order of a set. `COMPARABLE[command]` says
whether a request is free of such differences. Others are not sent.
"""

import importlib
import pkgutil
import re

from tests.support.gateway import Typed

WORDS = {
    "key": [b"a", b"b", b"c", "é".encode(), b"\xff"],
    "value": [b"", b"x", b"y", b"0", b"7", b"-3", b"1.5", b"007", "ü".encode(), b"\xfe\x00", b"9223372036854775807"],
    "name": [b"", b"m", b"n", b"o", b"10", "ß".encode(), b"n\xff"],
    "index": [b"0", b"1", b"2", b"-1", b"-2", b"5", b"-100", b"100"],
    "count": [b"0", b"1", b"2", b"3", b"50"],
    "junk": [b"", b"x", b"-1", b"1.5", b" 1", b"+1", b"nan", b"99999999999999999999", b"-9223372036854775808", b"\xff"],
}
GROUPS = {
    module.name: importlib.import_module(f"{__name__}.{module.name}") for module in pkgutil.iter_modules(__path__)
}
NORMALIZERS = {}
COMPARABLE = {}
for _group in GROUPS.values():
    WORDS |= getattr(_group, "WORDS", {})
    NORMALIZERS |= getattr(_group, "NORMALIZERS", {})
    COMPARABLE |= getattr(_group, "COMPARABLE", {})


def random_request(rng, templates, invalid=0.15, words=WORDS):
    """Return a request. With the probability `invalid`, one of its arguments is dropped, repeated or replaced."""
    text = rng.choice(templates)
    while "[" in text:
        text = re.sub(r"\[([^\[\]]*)\]", lambda part: part[1] * rng.randrange(2), text)
    parts = [rng.choice(part.split("|")) for part in text.split()]
    request = [rng.choice(words[part[1:-1]]) if part[0] == "<" else part.encode() for part in parts]
    if len(request) > 1 and rng.random() < invalid:
        place = rng.randrange(1, len(request))
        request[place : place + 1] = rng.choice([[], [request[place]] * 2, *[[rng.choice(WORDS["junk"])]] * 2])
    is_comparable = COMPARABLE.get(request[0].decode().lower(), bool)
    return request if is_comparable(request) else random_request(rng, templates, invalid, words)


def normalized(request, reply):
    if isinstance(reply, Typed) and reply.kind == "-":
        # The gateway also names a command that a script must not use, and spells a subcommand in capitals.
        text = re.sub(rb"(?<=not allowed from script): '[a-z|]+'", b"", reply.value)
        return Typed("-", re.sub(rb"'[A-Z]+'(?=\. Try)", lambda name: name[0].lower(), text))
    normalize = NORMALIZERS.get(request[0].decode().lower())
    return reply if normalize is None else normalize(request, reply)
