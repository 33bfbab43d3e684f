"""Tell the application that a value does not come back whole."""

from __future__ import annotations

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
        warnings.warn(text, RuntimeWarning, stacklevel=2)
    except RuntimeWarning:
        import logging

        logging.getLogger("zkv").warning(text)
