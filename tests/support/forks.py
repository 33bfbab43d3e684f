"""Fork as C code such as uWSGI does, which runs no hook of `os.register_at_fork`."""

import gc
import os
import posix


def _hooks(moment):
    """Return the interpreter's own list of the hooks for a moment of a fork."""

    def marker():
        pass

    os.register_at_fork(**{moment: marker})
    (hooks,) = (holder for holder in gc.get_referrers(marker) if isinstance(holder, list))
    hooks.remove(marker)
    return hooks


_HOOKS = [_hooks(moment) for moment in ("before", "after_in_parent", "after_in_child")]
"""They are found at the import, because a server in the test's process hides them with `gc.freeze`."""


def fork_without_hooks():
    """Return as `os.fork` does.

    Unlike the C library's `fork`, this gives the child a new GIL. The inherited one hangs if a thread, such as a probe
    of a slow node, was waiting for it. In uWSGI's master, zkv therefore starts no such threads.
    """
    saved = [hooks.copy() for hooks in _HOOKS]
    for hooks in _HOOKS:
        hooks.clear()
    try:
        return posix.fork()
    finally:
        for hooks, functions in zip(_HOOKS, saved, strict=True):
            hooks.extend(functions)
