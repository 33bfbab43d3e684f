"""Tell the application that a value does not come back whole."""

from __future__ import annotations

import sys
import warnings
from typing import Final
from weakref import WeakKeyDictionary

_REPORTED: Final[WeakKeyDictionary[type, set[str]]] = WeakKeyDictionary()


def warn_once(kind: type, topic: str, text: str) -> None:
    """Emit a RuntimeWarning, unless this process has already emitted one for the class and the topic.

    If warnings are errors, log the text instead. Raising would fail one arbitrary call, and let its retry succeed.
    """
    topics = _REPORTED.setdefault(kind, set())
    if topic in topics:
        return
    topics.add(topic)
    try:
        warnings.warn(text, RuntimeWarning, stacklevel=_level_of_application())
    except RuntimeWarning:
        import logging

        logging.getLogger("zkv").warning(text)


def _level_of_application() -> int:
    """Return the `stacklevel` with which the caller's warning names the nearest code outside zkv and msgpack."""
    frame = sys._getframe(1)
    level = 1
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith(("zkv.", "msgpack")):
        frame = frame.f_back
        level += 1
    return level
