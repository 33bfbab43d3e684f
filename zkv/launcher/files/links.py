"""Finds the symbolic links through which a copy of a data directory leads to data that was not copied.

A node that was moved to another disk leaves a link in the data directory. By default, tar and rsync copy only the link.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from zkv.errors import UsageError
from zkv.launcher.files.data_check import node_directories
from zkv.runtime.wal.node_directory import has_run_in

COPY_ADVICE: Final = "copy the original again with `tar -h` or `rsync -L`, which follow links"


def uncopied_links(data_dir: Path, original: Path | None) -> list[Path]:
    """Return the node links that lead out of a copy of `original`, to directories that are not copies themselves."""
    if original is None:
        return []
    outside = (node for node in node_directories(data_dir) if not node.resolve().is_relative_to(data_dir.resolve()))
    return [link for link in outside if _is_shared(link, original) or has_run_in(link)]


def check_not_shared(data_dir: Path, original: Path | None) -> None:
    """Raise UsageError if a copy of `original` has a link to a node directory that the original still uses."""
    for link in uncopied_links(data_dir, original):
        if original is not None and _is_shared(link, original):
            raise UsageError(
                f"{link} is a link to {link.resolve()}, which the original data directory {original} still uses: "
                f"{COPY_ADVICE}. If you are moving the cluster, rename the original instead"
            )


def _is_shared(link: Path, original: Path) -> bool:
    with suppress(OSError):
        # A copy from another machine can have the same path as its original.
        return not original.samefile(link.parent) and link.samefile(original / link.name)
    return False
