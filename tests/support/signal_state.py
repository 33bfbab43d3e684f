"""A pytest plugin that fails a test which leaves Ctrl-C or SIGTERM handled differently.

Otherwise a later test in the same process fails, and only when the files run in a certain order.
"""

import signal

import pytest

SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP


def _state():
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    return {number: (signal.getsignal(number), number in blocked) for number in SIGNALS}


@pytest.fixture(autouse=True)
def signals_are_restored():
    before = _state()
    yield
    assert _state() == before
