"""The types of replies, and their encoding.

A reply is bytes, an int, a float, None, a list or a dict of replies, or one of the classes here. RESP2 has fewer types
than RESP3, and `simplified` says what it shows instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any, Final, NamedTuple, TypeAlias

Reply: TypeAlias = Any


class CommandError(Exception):
    """An error, which a command may raise or return. Its text begins with a code such as ERR."""


class Status(str):
    """A simple string."""


class Text(str):
    """Text for people, which RESP3 marks as verbatim."""


class Members(list[Reply]):
    """A set."""


class Pairs(list[Reply]):
    """A list of pairs, which RESP2 shows as one flat list."""


class Push(list[Reply]):
    """A message that does not answer a request."""


class Several(list[Reply]):
    """Replies that follow each other, such as those to one SUBSCRIBE or to a pipeline."""


class ByProtocol(NamedTuple):
    """A reply whose two forms are not related in one of the usual ways."""

    resp2: Reply
    resp3: Reply


class _NullArray:
    """The missing result of a command that otherwise returns a list."""


ReadyReply: TypeAlias = (
    bytes | float | Status | Text | list[Reply] | dict[Any, Reply] | ByProtocol | CommandError | _NullArray | None
)
"""A reply that a command returns in place of a plan. Unlike `Reply`, its outermost type is checked."""
OK: Final = Status("OK")
NULL_ARRAY: Final = _NullArray()


def float_text(number: float) -> bytes:
    """Return the shortest text that stands for exactly this number. A whole number has no fraction."""
    return repr(number).removesuffix(".0").encode()


_SIMPLIFIED: Final[dict[type, Callable[[Any], Reply]]] = {
    float: float_text,
    bool: int,
    dict: lambda reply: list(chain.from_iterable(reply.items())),
    Pairs: lambda reply: list(chain.from_iterable(reply)),
    Members: list,
    Push: list,
    tuple: list,
    Text: str.encode,
    ByProtocol: lambda reply: simplified(reply.resp2),
}


def simplified(reply: Reply) -> Reply:
    """Return a reply as a type that RESP2 has. The elements of a list are not converted."""
    convert = _SIMPLIFIED.get(type(reply))
    return reply if convert is None else convert(reply)


_AGGREGATES: Final[dict[type, bytes]] = {
    list: b"*%d\r\n",
    tuple: b"*%d\r\n",
    Pairs: b"*%d\r\n",
    Members: b"~%d\r\n",
    Push: b">%d\r\n",
}
_COPIED_BYTES: Final = 512
"""A longer string is not copied, because a reply may repeat it many times before its size is checked."""
_ONE_LINE: Final = bytes.maketrans(b"\r\n", b"  ")


def encode(reply: Reply, protocol: int, output: list[bytes]) -> None:
    """Append the encoding of a reply in RESP2 or RESP3 to `output`."""
    kind = type(reply)
    if protocol == 2 and kind in _SIMPLIFIED:
        reply = simplified(reply)
        kind = type(reply)
    if kind is bytes:
        if len(reply) < _COPIED_BYTES:
            output.append(b"$%d\r\n%b\r\n" % (len(reply), reply))
        else:
            output += b"$%d\r\n" % len(reply), reply, b"\r\n"
    elif kind is int:
        output.append(b":%d\r\n" % reply)
    elif reply is OK:
        output.append(b"+OK\r\n")
    elif kind is Status or kind is CommandError:
        line = str(reply).encode(errors="surrogateescape").translate(_ONE_LINE)
        marker = b"+" if kind is Status else b"-"
        output.append(b"%b%b\r\n" % (marker, line))
    elif reply is None or reply is NULL_ARRAY:
        if protocol == 3:
            output.append(b"_\r\n")
        elif reply is None:
            output.append(b"$-1\r\n")
        else:
            output.append(b"*-1\r\n")
    elif kind in _AGGREGATES or kind is Several:
        if kind is not Several:
            output.append(_AGGREGATES[kind] % len(reply))
        _encode_elements(reply, protocol, output)
    elif kind is dict:
        output.append(b"%%%d\r\n" % len(reply))
        _encode_elements(chain.from_iterable(reply.items()), protocol, output)
    elif kind is float:
        output.append(b",%b\r\n" % float_text(reply))
    elif kind is bool:
        output.append(b"#t\r\n" if reply else b"#f\r\n")
    elif kind is Text:
        text = reply.encode()
        output.append(b"=%d\r\ntxt:%b\r\n" % (len(text) + 4, text))
    else:
        assert kind is ByProtocol, f"{kind} is no type of reply"
        encode(reply.resp3, protocol, output)


def _encode_elements(elements: Iterable[Reply], protocol: int, output: list[bytes]) -> None:
    """Append the encoding of each element. Most are short strings, for which a call of `encode` would cost most."""
    for element in elements:
        if type(element) is bytes and len(element) < _COPIED_BYTES:
            output.append(b"$%d\r\n%b\r\n" % (len(element), element))
        else:
            encode(element, protocol, output)
