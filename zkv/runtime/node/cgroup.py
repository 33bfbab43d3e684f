"""Read the memory limits of the Linux control groups (v1 and v2) that contain this process.

A limit applies to a cgroup and to all cgroups below it, so every visible ancestor counts. Version 1 also shows the
lowest limit of the invisible ones. A file that is missing, as on other systems, or that cannot be parsed is treated as
no limit.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

_UNLIMITED_BYTES: Final = 2**60
"""cgroup v1 shows a number close to 2**63 where v2 shows "max"."""


class _Files(NamedTuple):
    limits: tuple[str, ...]
    """The files with a limit. Above `memory.high`, the kernel does not kill a process, but all but stops it."""
    usage: str
    cache: tuple[str, ...]
    """The lines of memory.stat that count the caches, which the kernel reclaims before it kills a process."""


_V1: Final = _Files(("memory.limit_in_bytes",), "memory.usage_in_bytes", ("total_inactive_file", "total_active_file"))
_V2: Final = _Files(
    ("memory.max", "memory.high"), "memory.current", ("inactive_file", "active_file", "slab_reclaimable")
)
_V1_INHERITED_LIMIT: Final = "hierarchical_memory_limit"
"""The line of memory.stat with the lowest limit of a cgroup and its ancestors."""
_V1_KERNEL_USAGE: Final = "memory.kmem.usage_in_bytes"
"""This is mostly the cache of directory entries, which cgroup v1 does not show separately."""


class Cgroup:
    """The cgroups of a process. The limits are read at every call, because they can change while it runs."""

    def __init__(self, process: Path = Path("/proc/self")) -> None:
        self._levels = list(_levels(process))

    def limit_bytes(self) -> int | None:
        """Return the lowest memory limit, or None if there is none."""
        return min((limit for limit, _, _ in self._limited()), default=None)

    def free_bytes(self) -> int | None:
        """Return how much more memory fits below all limits, or None if there is no limit."""
        free = (max(0, limit - _used_bytes(directory, files)) for limit, directory, files in self._limited())
        return min(free, default=None)

    def pids(self) -> list[int]:
        """Return the processes that are in the same cgroup as this one, if that is subject to a limit."""
        for _, _, limited_files in self._limited():
            own = next(directory for directory, files in self._levels if files == limited_files)
            numbers = map(_number, _read(own / "cgroup.procs").splitlines())
            return [pid for pid in numbers if pid]  # a process of another pid namespace is shown as 0
        return []

    def _limited(self) -> Iterator[tuple[int, Path, _Files]]:
        for directory, files in self._levels:
            limits = [_number(_read(directory / name)) for name in files.limits]
            if files is _V1:
                limits += _statistics(directory, (_V1_INHERITED_LIMIT,))
            lowest = min((limit for limit in limits if limit is not None), default=_UNLIMITED_BYTES)
            if lowest < _UNLIMITED_BYTES:
                yield lowest, directory, files


def _statistics(directory: Path, names: tuple[str, ...]) -> list[int]:
    """Return the numbers on those lines of memory.stat that have one of `names`."""
    pattern = rf"^(?:{'|'.join(names)}) ([0-9]{{1,20}})\s*$"
    return [int(number) for number in re.findall(pattern, _read(directory / "memory.stat"), re.MULTILINE)]


def _used_bytes(directory: Path, files: _Files) -> int:
    cache = sum(_statistics(directory, files.cache))
    if files is _V1:
        cache += _number(_read(directory / _V1_KERNEL_USAGE)) or 0
    return max(0, (_number(_read(directory / files.usage)) or 0) - cache)


def _levels(process: Path) -> Iterator[tuple[Path, _Files]]:
    """Yield the directories of the process's memory cgroup and of its visible ancestors."""
    groups: dict[_Files, PurePosixPath] = {}
    for line in _read(process / "cgroup").splitlines():
        found = re.fullmatch(r"\d+:([^:]*):(/.*)", line)
        if found:
            controllers, group = found.groups()
            if not controllers:
                groups[_V2] = PurePosixPath(group)
            elif "memory" in controllers.split(","):
                groups[_V1] = PurePosixPath(group)
    for line in _read(process / "mountinfo").splitlines():
        found = re.fullmatch(r"\S+ \S+ \S+ (\S+) (\S+) .* - (cgroup2?) \S* (\S+)", line)
        if found is None:
            continue
        escaped_root, escaped_mount, file_system, options = found.groups()
        if file_system == "cgroup" and "memory" not in options.split(","):
            continue
        files = _V1 if file_system == "cgroup" else _V2
        # A container often has only its own part of the hierarchy mounted: `root` says which part.
        root = _unescaped(escaped_root)
        mount = Path(_unescaped(escaped_mount))
        if files in groups and groups[files].is_relative_to(root) and ".." not in groups[files].parts:
            below = groups[files].relative_to(root)
            yield from ((mount / level, files) for level in (below, *below.parents))


def _unescaped(path: str) -> str:
    """Decode a path from mountinfo, which writes white space and backslashes as octal escapes."""
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), path)


def _read(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""


def _number(text: str) -> int | None:
    return int(text) if re.fullmatch(r"[0-9]{1,20}\s*", text) else None
