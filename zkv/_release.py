"""Keeps a process on the release that it has started with, even if `pip install` replaces the files.

A process that may run for long keeps the source of the modules that it may still import. Once the files have been
replaced, it imports those modules from memory, and refuses any other module of another release.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

FOR_MEMBERS: Final = ("runtime",)
"""The parts from which a running node or manager may import."""
FOR_LAUNCHERS: Final = (*FOR_MEMBERS, "core", "launcher", "text")
FOR_CLIENTS: Final = (*FOR_MEMBERS, "client", "codecs", "core", "integrations", "text", "values")
FOR_TOOLS: Final = (*FOR_CLIENTS, "cli", "dump", "launcher", "monitor", "transfer")
"""The parts for the other servers, and for commands that may run for long."""

_ROOT: Final = os.path.dirname(__file__)
_MARKER: Final = os.path.join(_ROOT, "__init__.py")
"""The file with the version. An installer removes it before it writes any new file."""
_NODE: Final = "zkv.core.node"
"""The folders of this package are not kept. They are large, and are imported only at a start."""

_sources: dict[str, tuple[str, bytes]] = {}
"""Module name -> its path and its source."""


def installation() -> tuple[int, int, int] | None:
    """Return a value that changes whenever zkv is installed or removed."""
    try:
        status = os.stat(_MARKER)
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size


_INSTALLATION: Final = installation()


def _read(path: str) -> bytes:
    with open(path, "rb", buffering=0) as file:
        return file.read()


def is_same_release() -> bool:
    """Return whether the installed files are still those of this process's release."""
    if installation() == _INSTALLATION:
        return True
    try:
        return f'__version__ = "{sys.modules["zkv"].__version__}"'.encode() in _read(_MARKER)
    except OSError:
        return False


def keep_sources(parts: tuple[str, ...]) -> None:
    """Read the modules of these parts of zkv that are not imported yet. This is much quicker than importing them."""
    found = {}
    folders = [("zkv", _ROOT)]
    while folders:
        package, folder = folders.pop()
        with suppress(OSError):  # an application that is packed into one file has no folders
            for entry in os.listdir(folder):
                stem, _, suffix = entry.partition(".")
                is_other_part = package == "zkv" and stem not in parts
                if stem == "__pycache__" or is_other_part:
                    continue
                name = f"{package}.{stem}".removesuffix(".__init__")
                path = f"{folder}/{entry}"
                if not suffix and package != _NODE:
                    folders.append((name, path))
                elif suffix == "py" and name not in sys.modules and name not in _sources:
                    found[name] = path, _read(path)
    if is_same_release():
        _sources.update(found)


class SameRelease:
    """An import hook that does nothing until the files of zkv have been replaced."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if not name.startswith("zkv.") or installation() == _INSTALLATION:
            return None
        if name in _sources:
            origin = _sources[name][0]
            spec = ModuleSpec(name, self, origin=origin)  # type: ignore[arg-type]  # importlib.abc is slow to import
            spec.has_location = True
            if origin.endswith("__init__.py"):
                spec.submodule_search_locations = [os.path.dirname(origin)]
            return spec
        if is_same_release():
            return None
        problem = "zkv was upgraded or removed while this process was running"
        raise ImportError(f"cannot import {name}, because {problem}: restart the process", name=name)

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        path, source = _sources[module.__name__]
        exec(compile(source, path, "exec", dont_inherit=True), vars(module))


def install() -> None:
    """Add the hook before the standard finders."""
    sys.meta_path.insert(0, SameRelease())
