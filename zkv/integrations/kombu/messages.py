"""The stored form of a message, which is kombu's dict as JSON text, and its expiry."""

from __future__ import annotations

from math import inf
from typing import Any, Final

from kombu.utils import json

from zkv.runtime.system import wall_us

PUBLISHED: Final = "published_at"
"""The field with the publisher's Unix time. A message without it does not expire."""

RawMessage = dict[str, Any]


def encode(message: RawMessage) -> str:
    """Return the value of the job that carries a message."""
    text: str = json.dumps({**message, PUBLISHED: wall_us() / 1e6})
    return text


def decode(value: Any) -> RawMessage:
    """Return the message in the value of a job. Raise ValueError if it is not a message."""
    try:
        message: RawMessage = json.loads(value)
        message["properties"].setdefault("delivery_info", {})
        is_expired(message, inf)
    except (TypeError, KeyError, AttributeError) as error:
        raise ValueError(f"{type(error).__name__}: {error}") from None
    return message


def is_expired(message: RawMessage, queue_ttl_s: float) -> bool:
    """Return whether a message is older than its own `expiration` or than the time to live that its queue sets."""
    ttl_s = min(queue_ttl_s, milliseconds_to_seconds(message["properties"].get("expiration")))
    return bool(wall_us() / 1e6 - message.get(PUBLISHED, inf) > ttl_s)


def milliseconds_to_seconds(milliseconds: Any) -> float:
    """Convert a duration as AMQP gives it, which is a number, a string of digits, or None for no limit."""
    return inf if milliseconds is None else float(milliseconds) / 1000
