"""Starts Python in a child process, which finds the same packages as this one.

A packed application, such as a pex, has its packages only in `sys.path`. The child adds that path to its own, after
PYTHONPATH and the standard library. The path is not passed in PYTHONPATH, where it would shadow the standard library,
and would reach every other Python that a job starts.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping
from typing import Final

from zkv.errors import LaunchError

_SETUP_ENV: Final = "_ZKV_SETUP"
"""The statements that set the child's path. They are kept out of the command line, which people read."""
_PROGRAM: Final = (
    f"import os, runpy, sys; exec(os.environ.pop('{_SETUP_ENV}', '')); "
    "runpy.run_module(sys.argv.pop(1), None, '__main__', True)"
)
_LAST_OF_LIBRARY: Final = "lib-dynload"
"""The name of the last entry of the standard library in a search path."""
_SETUP: Final = """\
passed = {passed!a}
end = next((at + 1 for at, entry in enumerate(sys.path) if entry.endswith({last!r})), len(sys.path))
sys.path[:] = dict.fromkeys(sys.path[:end] + passed + sys.path[end:])
"""
_HOME: Final = os.path.abspath(os.path.join(__file__, "..", "..", ".."))
"""The directory or archive that holds this zkv."""


def python_executable() -> str:
    """Return the interpreter of this process. Raises LaunchError if starting it would run some other program."""
    by_nuitka = getattr(globals().get("__compiled__"), "standalone", False)
    if getattr(sys, "frozen", False) or by_nuitka:
        raise LaunchError(
            "zkv cannot start its processes from a frozen program, which has no Python interpreter: install zkv with "
            "pip, and run the cluster or the worker from there",
            exit_status=2,
        )
    executable = sys.executable or ""
    names = [os.path.basename(path) for path in (executable, os.path.realpath(executable))]
    if not executable or not re.search("python|pypy", " ".join(names), re.IGNORECASE):
        raise LaunchError(
            f"zkv cannot start its processes, because sys.executable is {executable!r} and not a Python interpreter: "
            "set it to the path of one, or run the cluster or the worker outside this program",
            exit_status=2,
        )
    return executable


def python_command(module: str, *arguments: str) -> list[str]:
    """Return the command that runs `module`. Start it with `with_search_path`. Raises as `python_executable`."""
    # -P keeps the working directory out of the module search path.
    return [python_executable(), "-P", "-u", "-c", _PROGRAM, module, *arguments]


def with_search_path(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment in which a `python_command` gets the module search path of this process."""
    added = {_SETUP_ENV: _SETUP.format(passed=_search_path(), last=_LAST_OF_LIBRARY)}
    given = environment.get("PYTHONPATH", "")
    with_zkv = [entry for entry in given.split(os.pathsep) if entry and os.path.isdir(os.path.join(entry, "zkv"))]
    if with_zkv and with_zkv[0] != _HOME:  # the child would otherwise import another zkv than this process has
        added["PYTHONPATH"] = f"{_HOME}{os.pathsep}{given}"
    return {**environment, **added}


def _search_path() -> list[str]:
    """Return the entries of `sys.path` that a child adds, in the order in which it searches them."""
    entries = [entry for entry in sys.path if isinstance(entry, str)]
    end = next((at + 1 for at, entry in enumerate(entries) if entry.endswith(_LAST_OF_LIBRARY)), 0)
    try:
        working_dir = os.getcwd()
    except OSError:  # it has been deleted
        working_dir = "/"
    absolute = [os.path.normpath(os.path.join(working_dir, entry)) for entry in entries]
    packages = absolute[end:]
    if _HOME in absolute[:end]:
        packages.insert(0, _HOME)
    # The other entries, such as the directory of a script, come last, so that they shadow no dependency.
    in_front = [entry for entry in absolute[:end] if entry != working_dir]
    return [*packages, _HOME, *in_front]
