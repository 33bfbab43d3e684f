"""Recognises the backups whose names have the date of their start, which can precede the moment that they show."""

from __future__ import annotations

import re
from typing import Final

_BEFORE_0_8: Final = re.compile(r"zkv 0\.[0-7]\.")


def is_dated_by_start(writer: str) -> bool:
    """Return whether the program that the head of a dump names has not recorded the date of its cut."""
    return bool(_BEFORE_0_8.match(writer))
