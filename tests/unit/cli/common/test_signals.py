"""Signal handling of the commands."""

from __future__ import annotations

import signal
import time

import click
import pytest

from zkv.cli.common.signals import exit_on_signal


def test_signal_during_finalizer_is_not_lost() -> None:
    class Garbage:
        def __del__(self) -> None:
            signal.raise_signal(signal.SIGTERM)

    def command() -> None:
        with exit_on_signal():
            Garbage()
            time.sleep(30)

    with pytest.raises(click.exceptions.Exit) as ended:
        command()
    assert ended.value.exit_code == 128 + signal.SIGTERM
