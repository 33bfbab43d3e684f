"""The words of the manual for the internal names of operations, rejections and events.

Only text for people uses these words. JSON, metrics and logs keep the internal names, because programs read them. A
name without an entry comes from a newer release, and is shown as it is.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

from zkv.text.render import as_text, counted

OPERATIONS: Final = {
    "get": ("get", "get_any", "get_stale"),
    "exists": ("exists",),
    "cached read": ("cached_get", "cached_exists"),
    "put": ("put", "put_if_absent", "put_if_present", "put_value", "put_value_if_present"),
    "cas": ("put_if_version", "put_keeping_ttl"),
    "getset": ("getset",),
    "delete": ("delete", "delete_if_version"),
    "incr": ("incr", "incr_with_ttl", "incr_if_present", "incr_integer", "incr_decimal"),
    "append": ("append",),
    "touch": ("touch", "renew"),
    "ttl": ("ttl",),
    "kind": ("kind",),
    "scan": ("scan", "survey"),
    "range": ("range",),
    "collection read": ("evaluate", "read_series"),
    "collection write": ("collection", "series"),
    "transaction step": ("atomic", "lock", "prepare", "commit", "finish", "abort", "draft", "hold"),
    "watch or wait": ("watch", "poll"),
    "mixed batch": ("mixed",),
    "dump": ("barrier", "release"),
    "load": ("replace", "waiters"),
    "monitoring": ("queues", "groups", "usage", "size", "room"),
}
"""Each word, and the operations that it covers, as `zkv.core.operations.label_of` names them."""
_WORD_OF_OPERATION: Final = {name: word for word, names in OPERATIONS.items() for name in names}

_INVALID_MESSAGE: Final = "message", "that zkv could not accept"
REJECTIONS: Final = {
    "handshake": ("connection", "that did not authenticate"),
    "connection": ("connection", "over the limit"),
    "flood": ("connection", "that sent too much"),
    "denied": ("request", "without permission"),
    "read-only": ("write", "with a read-only secret"),
    "protocol": ("message", "from another version of zkv"),
    "noise": _INVALID_MESSAGE,
}
"""For each of `zkv.core.protocol.access.REASONS`, the noun that is counted and the words that follow it."""
REJECTIONS_SHOWN: Final = 8

EVENT_PHRASES: Final = {
    "formed": ("map 1:", "the cluster has formed:"),
    "death": ("its process was reaped", "its process has exited"),
    "takeover": ("takeover of", "failover of"),
}
"""By kind of event, a phrase of the manager and its replacement. The texts of these kinds quote no keys or files."""


def operation_word(name: str) -> str:
    """Return the word for an operation that a node reports."""
    return _WORD_OF_OPERATION.get(name, name)


def describe_rejections(counts: Mapping[str, int]) -> str:
    """Describe the counts of rejections by reason, the most frequent first, as in "2 requests without permission"."""
    totals: Counter[tuple[str, str]] = Counter()
    for reason, count in counts.items():
        totals[_rejection_words(reason)] += count
    return ", ".join(f"{counted(count, noun)} {why}" for (noun, why), count in totals.most_common(REJECTIONS_SHOWN))


def _rejection_words(reason: str) -> tuple[str, str]:
    if reason.isupper():  # a malformed or forbidden message is counted under its kind, such as REQUEST
        return _INVALID_MESSAGE
    name = reason.partition(" ")[0]  # a version follows "protocol"
    return REJECTIONS.get(name, ("message", f"({as_text(reason)})"))


def event_text(kind: str, text: str) -> str:
    """Return the text of an event as the web page shows it."""
    if kind not in EVENT_PHRASES:
        return text
    phrase, replacement = EVENT_PHRASES[kind]
    return text.replace(phrase, replacement, 1)
