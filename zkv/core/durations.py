"""Accept a `timedelta` wherever an argument is given in seconds."""

from __future__ import annotations

from datetime import timedelta
from typing import overload

Duration = float | timedelta


@overload
def seconds(duration: Duration) -> float: ...
@overload
def seconds(duration: Duration | None) -> float | None: ...
def seconds(duration: Duration | None) -> float | None:
    """Convert a `timedelta` to seconds. Any other value is returned as it is, for the caller to check."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration
