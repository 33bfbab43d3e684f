"""The progress counter of long operations: it is shown only on a terminal, and erased afterwards."""

from __future__ import annotations

import sys

import pytest

from zkv.cli.common import progress_line


@pytest.mark.parametrize("terminal", [True, False])
def test_counter_is_shown_and_erased_only_on_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], terminal: bool
) -> None:
    monkeypatch.setattr(progress_line, "DELAY_S", 0.0)
    monkeypatch.setattr(progress_line, "INTERVAL_S", 1000.0)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: terminal)
    with progress_line.counter("{:,} keys deleted") as show:
        show(1000)
        show(1001)  # not shown: too soon after the last one
    assert capsys.readouterr() == ("", "\r1,000 keys deleted\x1b[K\r\x1b[K" if terminal else "")


def test_counter_is_not_shown_for_short_operation(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(progress_line, "DELAY_S", 1000.0)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with progress_line.counter("{:,} keys") as show:
        show(1)
    assert capsys.readouterr() == ("", "")
