"""Convert between replies and the values of Lua, as Redis does. A dict or a list stands for a table."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from zkv.gateway.resp.replies import NULL_ARRAY, ByProtocol, CommandError, Members, Reply, Status, Text, simplified


def to_lua(reply: Reply, protocol: int) -> Any:
    """Return what `redis.call` returns to a script that has chosen this version of RESP."""
    if protocol == 2:
        reply = simplified(reply)
    kind = type(reply)
    if kind is bytes or kind is int or kind is bool:
        return reply
    if reply is None or reply is NULL_ARRAY:
        return False if protocol == 2 else None
    if kind is Status or kind is CommandError:
        tag = "ok" if kind is Status else "err"
        return {tag: str(reply).encode(errors="surrogateescape")}
    if kind is float:
        return {"double": reply}
    if kind is Text:
        return {"verbatim_string": {"format": "txt", "string": reply.encode()}}
    if kind is dict:
        return {"map": {key: to_lua(value, protocol) for key, value in reply.items()}}
    if kind is Members:
        return {"set": dict.fromkeys(reply, True)}
    if kind is ByProtocol:
        return to_lua(reply.resp3, protocol)
    return [to_lua(element, protocol) for element in reply]


_TAGGED: Final[dict[bytes, Callable[[Any], Reply]]] = {
    b"ok": lambda text: Status(text.decode(errors="surrogateescape")),
    b"err": lambda text: CommandError(text.decode(errors="surrogateescape")),
    b"double": float,
    b"boolean": bool,
    b"map": lambda items: {from_lua(key): from_lua(value) for key, value in items},
    b"set": lambda members: Members(map(from_lua, members)),
}


def from_lua(value: Any) -> Reply:
    """Return the reply for the result of a script, in the form that `reply_of` in sandbox.lua has given it."""
    if type(value) is list:
        return list(map(from_lua, value))
    if type(value) is dict:
        ((tag, content),) = value.items()
        return _TAGGED[tag](content)
    return None if value is False else value
