"""Parse and format byte sizes: "512MiB", "2GB", or a plain number of bytes.

kB, MB, GB and TB are powers of 1000; KiB, MiB, GiB and TiB are powers of 1024 (IEC 80000-13). Units are
case-insensitive. "512M" is rejected, because some tools read it in powers of 1000 and others in powers of 1024.
"""

from __future__ import annotations

import re
from typing import Final

from zkv.errors import SettingError

_PREFIXES: Final = "kMGT"
UNITS: Final = {
    "B": 1,
    **{f"{prefix}B": 1000**power for power, prefix in enumerate(_PREFIXES, start=1)},
    **{f"{prefix.upper()}iB": 1024**power for power, prefix in enumerate(_PREFIXES, start=1)},
}
"""The number of bytes in each unit."""
_BY_LOWER: Final = {unit.lower(): factor for unit, factor in UNITS.items()}
_SIZE: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?|\.[0-9]+)\s*([A-Za-z]*)")


def parse_size(text: str) -> int:
    """Return the number of bytes that `text` specifies, rounded down. Raises `SettingError`."""
    found = _SIZE.fullmatch(text.strip())
    factor = _BY_LOWER.get(found[2].lower() or "b") if found else None
    if found is None or factor is None:
        raise SettingError(f"{text!r} is not a size: write 512MiB, 2GB or a plain number of bytes")
    number = found[1]
    return int(number) * factor if number.isdigit() else int(float(number) * factor)


def as_bytes(size: int | str) -> int:
    """Return `size` in bytes, given a number of bytes or a string for `parse_size`. Raises `SettingError`."""
    if isinstance(size, str):
        return parse_size(size)
    if type(size) is not int or size < 0:
        raise SettingError(f"{size!r} is not a size: give a non-negative number of bytes or a string such as '512MiB'")
    return size


def exact_size(size: int) -> str:
    """Format `size` in the largest binary unit that divides it, so that `parse_size` returns exactly `size`."""
    for unit in ("TiB", "GiB", "MiB", "KiB"):
        if size and size % UNITS[unit] == 0:
            return f"{size // UNITS[unit]}{unit}"
    return str(size)
