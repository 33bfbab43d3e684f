"""Run a command while holding a lock. `zkv lock` imports this module once it has acquired the lock.

A background thread renews the lock while the main thread waits for the command. If no renewal succeeds within the TTL,
measured by this process's clock, the lock counts as lost even if no other client has acquired it.
"""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from zkv.cli.common.child_command import HANDLED_SIGNALS, SignalForwarder, start_child, wait_for_status
from zkv.cli.common.options import CommandFailure
from zkv.cli.common.output import echo
from zkv.client.internal.clients import TIMEOUT_LIMIT_S
from zkv.errors import LockLost, ZkvError
from zkv.runtime.clock import now_ms

if TYPE_CHECKING:
    from zkv import Lock
    from zkv.client import Client

TOKEN_VARIABLE: Final = "ZKV_LOCK_TOKEN"
RENEWALS_PER_TTL: Final = 3
"""Number of renewals per TTL, which leaves room for two to be slow or fail."""
RETRIES_PER_TTL: Final = 20
"""Number of attempts per TTL while renewals fail."""


class LockedRun(NamedTuple):
    """The result of running a command under a lock."""

    status: int
    """Exit status of the command, or 128 plus the number of the signal that killed it."""
    token: int
    """The fencing token of the lock, which the command received in `TOKEN_VARIABLE`."""
    lost: str
    """Why the lock was lost before the command exited; empty if it was not lost."""
    released: bool
    """Whether the cluster confirmed the release. If not, the lock was lost or remains until it expires."""


def run_locked(kv: Client, lock: Lock, command: Sequence[str], environment: Mapping[str, str]) -> LockedRun:
    """Run `command` with `environment` added, renewing the held `lock` meanwhile, and then release the lock."""
    token = lock.token
    assert token is not None
    with SignalForwarder() as signals:
        try:
            child = start_child(command, {**os.environ, **environment, TOKEN_VARIABLE: str(token)})
        except CommandFailure:
            _release(lock)
            raise
        signals.forward_to(child)
        renewer = _LockRenewer(kv, lock, child)
        renewer.start()
        status = wait_for_status(child)
        renewer.stop()
        # Release even a lock that counts as lost: if it is still ours, the next client need not wait for it to expire.
        released, lost_on_release = _release(lock)
    if lost_on_release and not renewer.lost:
        echo(lost_on_release, err=True)
    return LockedRun(status, token, renewer.lost or lost_on_release, released)


def _release(lock: Lock) -> tuple[bool, str]:
    """Release the lock. Return whether that succeeded, and why the lock was lost (empty if it was not)."""
    try:
        lock.release()
    except LockLost as error:
        return False, str(error)
    except ZkvError as error:
        echo(f"the lock could not be released, and will expire within {lock.ttl_s:g} s: {error}", err=True)
        return False, ""
    return True, ""


class _LockRenewer:
    """Renews a lock in a background thread, and sends SIGTERM to the command if the lock is lost."""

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
        """Stop renewing, and wait for any renewal in flight."""
        self._stopped.set()
        self._thread.join()
        self._kv.timeout_s = self._timeout_s

    def _run(self) -> None:
        # Signals must wake the main thread, which handles them.
        signal.pthread_sigmask(signal.SIG_BLOCK, HANDLED_SIGNALS)
        ttl_s = self._lock.ttl_s
        until_s = now_ms() / 1000 + ttl_s
        pause_s = ttl_s / RENEWALS_PER_TTL
        while not self._stopped.wait(pause_s):
            started_s = now_ms() / 1000
            # A reply that arrives after the lock has expired is useless.
            self._kv.timeout_s = min(max(until_s - started_s, 0.01), TIMEOUT_LIMIT_S)
            try:
                self._lock.renew()
                until_s = started_s + ttl_s
                pause_s = ttl_s / RENEWALS_PER_TTL
            except LockLost as error:
                self.lost = str(error)
            except ZkvError as error:
                pause_s = ttl_s / RETRIES_PER_TTL
                if not self._lock.held:
                    self.lost = f"the lock {self._lock.name!r} could not be renewed within its {ttl_s:g} s: {error}"
            if self.lost:
                echo(f"{self.lost}; sending SIGTERM to the command", err=True)
                self._child.terminate()
                return
