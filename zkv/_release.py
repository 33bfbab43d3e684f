"""Keeps a process on the release that it has started with, even if `pip install` replaces the files.

Many functions import modules when they are called, so that short commands start quickly. A process that may run for
long calls `import_now` at its start with one of the lists below, and needs no file of zkv afterwards.
`tests/project/test_imports.py` checks that the lists are complete.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence
from typing import Final


def _modules(package: str, names: str) -> tuple[str, ...]:
    return tuple(f"zkv.{package}.{name}" for name in names.split())


FOR_MANAGERS: Final = _modules("runtime", "client.discovery transport.tls")
FOR_NODES: Final = (*FOR_MANAGERS, "zkv.runtime.client.admin_link")
FOR_AGENTS: Final = ("zkv.runtime.transport.secret",)
FOR_LAUNCHERS: Final = (
    *_modules("core.manager", "event_log membership.disk_reports"),
    *_modules("runtime", "client.admin_link transport.secret transport.tls"),
    "zkv.launcher.resize",
)
FOR_CLIENTS: Final = (
    *_modules("client", "sync_client async_client transactions.async_calls streams.stream"),
    *_modules("client.collections", "deques hashes queued sets sorted_sets"),
    *_modules("client", "caching.functions operations.ephemeral scans.mapping waits.mirrors"),
    *_modules("client", "locks.interface waits.watch"),
    *_modules("client", "queues queues.transactional"),
    *_modules("runtime", "client.admin_link transport.tls"),
    "zkv.codecs",
    "zkv.text.notebook",
)
"""Both clients, with everything that their methods return."""
FOR_STATUS: Final = (
    *_modules("core.manager", "admin.full_nodes membership.disk_reports shards.lost_shards state.diverged_nodes"),
    "zkv.text.cluster",
)
"""What a process needs to describe a cluster's status."""
FOR_LOCAL_CLUSTERS: Final = (
    *FOR_CLIENTS,
    *FOR_STATUS,
    "zkv.client.internal.clients",
    *_modules("runtime.client", "admin_namespaces admin_users admin_waits"),
)
FOR_TOOLS: Final = (
    *FOR_CLIENTS,
    *_modules("cli.common", "partial_work signals"),
    *_modules("client.internal", "clients items keys plans scans"),
    "zkv.data.tally",
    "zkv.runtime.signals",
    "zkv.text.opaque_values",
)
"""For the gateway, the web page, workers, backups, and the commands that scan, watch or hold a lock."""
FOR_TRANSFERS: Final = (
    *FOR_TOOLS,
    *FOR_STATUS,
    *_modules("cli.commands", "client.export_steps client.follow_steps client.import_steps load_steps restore_steps"),
    *_modules("data", "atomic_file dumping.cluster dumping.saving exporting"),
    *_modules("data.resharding", "dumping loading"),
)
"""For the commands that write or read files of keys."""

_MARKER: Final = os.path.join(os.path.dirname(__file__), "__init__.py")
"""The file with the version. An installer removes it before it writes any new file."""


def installation() -> tuple[int, int, int] | None:
    """Return a value that changes whenever zkv is installed or removed."""
    try:
        status = os.stat(_MARKER)
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size


_INSTALLATION: Final = installation()


def is_same_release() -> bool:
    """Return whether the installed files are still those of this process's release."""
    if installation() == _INSTALLATION:
        return True
    try:
        with open(_MARKER, "rb") as file:
            return f'__version__ = "{sys.modules["zkv"].__version__}"'.encode() in file.read()
    except OSError:
        return False


def require_same_release(module: str) -> None:
    """Raise ImportError if importing `module` now would mix two releases."""
    if not is_same_release():
        problem = "zkv was upgraded or removed while this process was running"
        raise ImportError(f"cannot import {module}, because {problem}: restart the process", name=module)


def import_now(modules: Sequence[str]) -> None:
    """Import those of the modules that are not imported yet. Raises ImportError if they belong to another release."""
    missing = [module for module in modules if module not in sys.modules]
    if missing:
        require_same_release(missing[0])
        for module in missing:
            importlib.import_module(module)
        require_same_release(missing[-1])  # the installation may have begun during the imports
