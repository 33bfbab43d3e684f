"""Interrupt a function at each of its changes to files, as a kill, a power failure or a failing disk would."""

import os
import stat
from contextlib import contextmanager
from functools import partial
from itertools import compress, product
from pathlib import Path

import pytest

STEPS = ("open", "mkdir", "rename", "replace", "unlink", "fsync", "fdatasync")


class Killed(BaseException):
    pass


class FailingFiles:
    """Lets a number of calls in `STEPS` succeed, and raises `error` for all later ones."""

    def __init__(self, steps, error):
        self._steps_left = steps
        self._error = error
        self.has_failed = False
        self._unsynced_renames = []
        """(source, target, the content that the target had or None)"""
        self._unsynced_files = {}
        """The paths of the created files, by inode."""

    @contextmanager
    def installed(self):
        with pytest.MonkeyPatch.context() as patch:
            for name in STEPS:
                if hasattr(os, name):
                    patch.setattr(os, name, partial(self._step, name, getattr(os, name)))
            yield self

    def _step(self, name, function, *arguments, **options):
        if not self._steps_left:
            self.has_failed = True
            raise self._error
        self._steps_left -= 1
        if name in ("rename", "replace"):
            source, target = map(Path, arguments)
            self._unsynced_renames.append((source, target, target.read_bytes() if target.exists() else None))
            if source.stat().st_ino in self._unsynced_files:
                self._unsynced_files[source.stat().st_ino] = target
        result = function(*arguments, **options)
        if name == "open" and arguments[1] & os.O_EXCL:
            self._unsynced_files[os.fstat(result).st_ino] = Path(arguments[0])
        elif name in ("fsync", "fdatasync"):
            self._on_synced(os.fstat(arguments[0]))
        return result

    def _on_synced(self, synced):
        self._unsynced_files.pop(synced.st_ino, None)
        if stat.S_ISDIR(synced.st_mode):
            self._unsynced_renames = [
                rename for rename in self._unsynced_renames if not os.path.samestat(rename[0].parent.stat(), synced)
            ]

    def possible_losses(self):
        """Return each choice of the unsynced renames that a power failure can undo, as arguments for `cut_power`."""
        return list(product((False, True), repeat=len(self._unsynced_renames)))

    def cut_power(self, losses):
        """Empty the files that were not synced, and undo the chosen renames."""
        for file in self._unsynced_files.values():
            file.write_bytes(b"")
        for source, target, content in reversed(list(compress(self._unsynced_renames, losses))):
            target.rename(source)
            if content is not None:
                target.write_bytes(content)


def interrupted(prepare, convert):
    """Yield a directory for each state in which a kill or a power failure can leave `convert`.

    `prepare` returns a new directory for each attempt. The last state is that of a complete run.
    """

    def attempt(steps):
        directory = prepare()
        with FailingFiles(steps, Killed()).installed() as files:
            try:
                convert(directory)
            except Killed:
                assert files.has_failed
        return directory, files

    for steps in range(1000):
        _, first = attempt(steps)
        for losses in first.possible_losses():
            directory, files = attempt(steps)
            files.cut_power(losses)
            yield directory
        if not first.has_failed:
            assert first.possible_losses() == [()], "a complete conversion has synced its renames"
            return
    raise AssertionError("the conversion does not end")


def files_below(directory):
    """Return the content of every file, by its relative path."""
    return {str(file.relative_to(directory)): file.read_bytes() for file in directory.rglob("*") if file.is_file()}
