"""Runs a command while a lock is held: what `zkv-client lock` does once it has the lock.

A thread renews the lock while the main thread waits for the command. A lock that could not be renewed before its
lifetime ended, by this process's clock, counts as lost, even if nobody else has taken it.
"""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from zkv.cli.common.options import Failure
from zkv.cli.common.output import echo
from zkv.client.options import TIMEOUT_LIMIT_S
from zkv.errors import LockLost, ZkvError
from zkv.runtime.clock import now_ms

if TYPE_CHECKING:
    from zkv.client import Client
    from zkv.client.recipes.locks import Lock

TOKEN_VARIABLE: Final = "ZKV_LOCK_TOKEN"
EXIT_NOT_EXECUTABLE: Final = 126
EXIT_NOT_FOUND: Final = 127
"""Both as shells use them."""
RENEWALS_PER_TTL: Final = 3
"""Renewals within a lock's lifetime: two may be slow, or fail."""
RETRIES_PER_TTL: Final = 20
"""Tries within a lock's lifetime while renewals fail."""
_FORWARDED: Final = (signal.SIGTERM, signal.SIGHUP)
_HANDLED: Final = (*_FORWARDED, signal.SIGINT)


class Outcome(NamedTuple):
    """How a command under a lock ended."""

    status: int
    """Exit status of the command, or 128 + number of the signal that ended it."""
    token: int
    lost: str
    """Why the lock was lost before the command ended; empty if it was not."""
    released: bool
    """Whether the cluster confirmed the release. If not, the lock was lost, or stays until it expires."""


def run_locked(kv: Client, lock: Lock, command: Sequence[str], environment: Mapping[str, str]) -> Outcome:
    """Run `command`, with `environment` added, while the held `lock` is renewed; then release the lock."""
    token = lock.token
    assert token is not None
    with _SignalForwarder() as signals:
        try:
            child = subprocess.Popen(command, env={**os.environ, **environment, TOKEN_VARIABLE: str(token)})
        except OSError as error:
            _release(lock)
            status = EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_EXECUTABLE
            raise Failure(f"{command[0]} cannot be run: {error.strerror}", status) from None
        signals.forward_to(child)
        renewer = _LockRenewer(kv, lock, child)
        renewer.start()
        status = child.wait()
        renewer.stop()
        # Also if it counts as lost: if nobody else has taken it, the next one need not wait until its time is over.
        released, lost_on_release = _release(lock) if lock.token is not None else (False, "")
    if lost_on_release and not renewer.lost:
        echo(lost_on_release, err=True)
    return Outcome(status if status >= 0 else 128 - status, token, renewer.lost or lost_on_release, released)


def _release(lock: Lock) -> tuple[bool, str]:
    """Release the lock. Returns whether that succeeded, and why the lock had been lost, or an empty string."""
    try:
        lock.release()
    except LockLost as error:
        return False, str(error)
    except ZkvError as error:
        echo(f"the lock could not be released, and stays for {lock.ttl_s:g} s: {error}", err=True)
        return False, ""
    return True, ""


class _LockRenewer:
    """Renews a lock in a thread. If the lock is lost, the command gets a SIGTERM."""

    def __init__(self, kv: Client, lock: Lock, child: subprocess.Popen[bytes]) -> None:
        self._kv = kv
        self._lock = lock
        self._child = child
        self._timeout_s = kv.timeout_s
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.lost = ""

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Stop renewing; waits for a renewal that is under way."""
        self._stopped.set()
        self._thread.join()
        self._kv.timeout_s = self._timeout_s

    def _run(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, _HANDLED)  # they must wake the main thread, which handles them
        ttl_s = self._lock.ttl_s
        until_s, pause_s = now_ms() / 1000 + ttl_s, ttl_s / RENEWALS_PER_TTL
        while not self._stopped.wait(pause_s):
            started_s = now_ms() / 1000
            # An answer after the end of the lock's lifetime is of no use.
            self._kv.timeout_s = min(max(until_s - started_s, 0.01), TIMEOUT_LIMIT_S)
            try:
                self._lock.renew()
                until_s, pause_s = started_s + ttl_s, ttl_s / RENEWALS_PER_TTL
            except LockLost as error:
                self.lost = str(error)
            except ZkvError as error:
                pause_s = ttl_s / RETRIES_PER_TTL
                if not self._lock.held:
                    self.lost = f"the lock {self._lock.name!r} could not be renewed within its {ttl_s:g} s: {error}"
            if self.lost:
                echo(f"{self.lost}; the command is told to end", err=True)
                self._child.terminate()
                return


class _SignalForwarder:
    """A context manager in which signals that would end this process are passed on to its child instead, so that it can
    wait for the child to end.

    SIGINT (Ctrl-C) is not passed on, because the terminal sends it to the child as well.
    """

    def __init__(self) -> None:
        self._child: subprocess.Popen[bytes] | None = None
        self._pending: list[int] = []

    def forward_to(self, child: subprocess.Popen[bytes]) -> None:
        """Pass signals to `child`, and first those that came before it was started."""
        self._child = child
        for number in self._pending:
            child.send_signal(number)

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        if self._child is None:
            self._pending.append(number)
        elif number in _FORWARDED:
            self._child.send_signal(number)

    def __enter__(self) -> Self:
        self._previous_handlers = {number: signal.getsignal(number) for number in _HANDLED}
        for number, handler in self._previous_handlers.items():
            if handler is not signal.SIG_IGN:  # what nohup ignores stays ignored
                signal.signal(number, self._on_signal)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)
