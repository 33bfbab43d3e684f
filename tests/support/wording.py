"""Compares messages for people with their accepted wording in tests/golden/.

Tests assert on types, codes and JSON fields. Where only the message tells two outcomes apart, a test passes it to
`check_wording`, or uses `raises`. After a change of wording, run the tests with `--update-golden` and review the diff.
"""

import fcntl
import os
import re
import socket
import tempfile
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

GOLDEN = Path(__file__).parents[1] / "golden"
UPDATE = "ZKVTEST_UPDATE_GOLDEN"
"""The variable that `--update-golden` sets, so that xdist's workers see it too."""

_TEMPORARY = tempfile.gettempdir(), tempfile.gettempdir().replace(f"{Path.home()}/", "~/")
_VARYING = (
    (rf"(?:{'|'.join(map(re.escape, _TEMPORARY))})(?=/)", "/tmp"),
    (r"(?:/private)?/(?:tmp|var/folders)/[^\s'\"`,:;)]*[^\s'\"`,:;).]", "<path>"),
    (re.escape(str(Path(__file__).parents[2])) + r"(?=/)", "<repository>"),
    (rf"(?<![\w-]){re.escape(socket.gethostname())}(?![\w-])", "<host>"),
    (r"\b(?=[a-f]*\d)[0-9a-f]{8,}\b", "#"),
    (r"\d+(?:[.,]\d+)*", "#"),
    (r"[ \t]+(?=\n|$)", ""),
)
_updated = set()


def updating():
    """Return whether golden files are to be rewritten instead of compared."""
    return bool(os.environ.get(UPDATE))


def check_wording(message):
    """Assert that the current test's golden entry has this message.

    Numbers, ids, temporary paths and the host name are masked, so assert separately on the values that matter.
    """
    __tracebackhide__ = True
    path, test = _current_test()
    text = masked(str(message))
    if updating():
        _record(path, test, text)
    else:
        accepted = read_golden(path).get(test, [])
        assert text in accepted, f"not in {path.name} (accept it with --update-golden):\n{text}\naccepted: {accepted}"


@contextmanager
def raises(expected):
    """Like `pytest.raises`, and also check the wording of the exception."""
    with pytest.raises(expected) as caught:
        yield caught
    check_wording(caught.value)


def masked(text):
    """Replace the parts of a message that vary between runs and machines, and escape control characters."""
    for pattern, replacement in _VARYING:
        text = re.sub(pattern, replacement, text)
    return "\n".join(line if line.isprintable() else ascii(line) for line in text.strip().split("\n"))


@cache
def read_golden(path):
    """Return the messages of each test in a golden file."""
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    entries = {}
    for test, body in re.findall(r"(?m)^== (.*)\n((?:[-|].*\n)*)", text):
        entries[test] = [re.sub(r"(?m)^[-|] ?", "", wording)[:-1] for wording in re.split(r"(?m)^(?=-)", body)[1:]]
    return entries


def _current_test():
    """Return the golden file of the running test's subject, and the name of the test in it."""
    file, name = os.environ["PYTEST_CURRENT_TEST"].rpartition(" (")[0].split("::", 1)
    file = file.rpartition("tests/")[2]
    name = re.sub(r"^(\w+)\+[\w-]+", r"\1", name)  # a mutated scenario shares the entry of the original
    folders = [part for part in Path(file).parent.parts if part not in ("unit", "process", "core")]
    return GOLDEN / f"{folders[0] if folders else 'core'}.txt", f"{file}::{masked(name)[:200]}"


def _record(path, test, text):
    """Add a message to the entry of a test. The first one of this run replaces what the entry had."""
    with open(path, "a+", encoding="utf-8") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        entries = read_golden.__wrapped__(path)
        messages = entries.get(test, []) if test in _updated else []
        _updated.add(test)
        entries[test] = list(dict.fromkeys([*messages, text]))
        file.truncate(0)
        for name, accepted in sorted(entries.items()):
            lines = "\n".join("- " + wording.replace("\n", "\n| ") for wording in accepted)
            file.write(re.sub(r"(?m) +$", "", f"== {name}\n{lines}\n"))
