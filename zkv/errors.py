"""The exceptions that zkv raises, in one tree.

    ZkvError
    ├── UsageError (also ValueError)   the caller's mistake: a bad key, value, argument; nothing was changed
    │   ├── SettingError               a setting out of its bounds, or at odds with another
    │   ├── TooLarge                   a key, a value or a sum exceeds the cluster's limits
    │   ├── AccessDenied               the secret is missing or wrong, or does not allow this
    │   ├── Unsupported                the cluster lacks a feature that the call needs; upgrade the cluster
    │   └── AdminRefused               the manager refuses a request, for example to drain a node
    ├── WrongType (also TypeError)     `incr` of no number, `append` to another type, a raw read of other than bytes
    ├── Unavailable                    nobody can serve this now; trying later may succeed
    │   ├── ManagerUnreachable         (also ConnectionError) neither the manager nor any known node answers
    │   ├── NotFormed                  the manager still waits for nodes to join
    │   └── ShardUnavailable           the key's shard has no active primary
    ├── TimedOut (also TimeoutError)   the deadline passed; look at `outcome_unknown`
    ├── OutOfMemory                    the node has no room for this write; nothing was changed
    ├── WatchLost                      the cluster no longer remembers what a watch has missed
    ├── LockLost                       somebody else may hold the lock by now
    ├── LaunchError                    a cluster of local processes could not be started, or changed
    ├── ProtocolError                  a peer sent what the protocol does not allow
    └── ClosedError                    the client was closed

A missing key is no error: `get` returns None or the default. `except ZkvError` catches everything. After a failed
write, `error.outcome_unknown`, which every class has, says whether the write may have been done (SAFETY 25). It is
False only when it is certain that the write was not done and never will be. `endpoint`, `shard` and `tries` say where
the operation was sent, if it was.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

__all__ = [
    "AccessDenied",
    "ClosedError",
    "LaunchError",
    "LockLost",
    "ManagerUnreachable",
    "NotFormed",
    "OutOfMemory",
    "ProtocolError",
    "SettingError",
    "ShardUnavailable",
    "TimedOut",
    "TooLarge",
    "Unavailable",
    "Unsupported",
    "UsageError",
    "WatchLost",
    "WrongType",
    "ZkvError",
]


class ZkvError(Exception):
    """The base class of all exceptions that zkv raises.

    `outcome_unknown`: True where a write that met this error may still have taken effect, or may yet do so. `endpoint`:
    address of the node or manager that was asked, or was to be asked (`tcp://HOST:PORT`), or None. `shard`: number of
    the key's shard, or None. `tries`: how many requests were sent for it. `former`: if a `getset` was done, but this
    client cannot read the former value: a function that tries to read it again; else None.
    """

    former: Callable[[], Any] | None = None

    def __init__(
        self,
        message: str,
        *,
        outcome_unknown: bool = False,
        endpoint: str | None = None,
        shard: int | None = None,
        tries: int = 0,
    ) -> None:
        super().__init__(message)
        self.outcome_unknown = outcome_unknown
        self.endpoint = endpoint
        self.shard = shard
        self.tries = tries

    def __str__(self) -> str:
        where = [] if self.shard is None else [f"shard {self.shard}"]
        where += [] if self.endpoint is None or self.shard is None else [self.endpoint]
        where += [] if not self.tries else [f"{self.tries} tries" if self.tries > 1 else "1 try"]
        return super().__str__() + (f" ({', '.join(where)})" if where else "")

    def __reduce__(self) -> tuple[object, ...]:
        # By default only the positional arguments of an exception are pickled. Then the attributes would be lost on the
        # way out of a worker process, and "unknown" would be read as "not done".
        return (type(self), self.args, dict(vars(self)))


class UsageError(ZkvError, ValueError):
    """A key, value or argument that zkv does not take. Nothing was changed."""


class SettingError(UsageError):
    """A setting outside its bounds, or settings that contradict each other. The message names them."""


class AccessDenied(UsageError):
    """The cluster wants a secret and this process has none, or another, or one that does not allow this: a read-only
    one for a write, a client's for an operator's request. Trying again will not help."""


class Unsupported(UsageError):
    """The call needs a feature that the cluster has not enabled, or the cluster does not speak this client's protocol.
    The message names the feature or the protocol. Upgrade the cluster; until then a retry fails in the same way."""


class WrongType(ZkvError, TypeError):
    """The stored value is not of the type that the operation works on, or that this client reads. Nothing was changed,
    except by a `getset` whose former value cannot be read: then `outcome_unknown` is True."""


class TooLarge(UsageError):
    """The key or value is longer than this cluster takes, or a sum does not fit into 64 bits. Nothing was changed."""


class OutOfMemory(ZkvError):
    """The key's primary has no room for this write within its memory limit. Nothing was changed; reads and deletes go
    on.

    `used_bytes`: memory that the node's entries use, as it accounts for them. `limit_bytes`: its limit.
    """

    def __init__(
        self,
        message: str,
        *,
        used_bytes: int = 0,
        limit_bytes: int = 0,
        outcome_unknown: bool = False,
        endpoint: str | None = None,
        shard: int | None = None,
        tries: int = 0,
    ) -> None:
        super().__init__(message, outcome_unknown=outcome_unknown, endpoint=endpoint, shard=shard, tries=tries)
        self.used_bytes = used_bytes
        self.limit_bytes = limit_bytes


class WatchLost(ZkvError):
    """What happened after a watch's position is no longer remembered: the watch was away for too long, or too slow.

    All events that it delivered before were right; what has changed since must be read anew.
    """


class LockLost(ZkvError):
    """A lock is no longer held: its time ran out, and somebody else may hold it by now."""


class Unavailable(ZkvError):
    """Nobody can serve the request now."""


class ManagerUnreachable(Unavailable, ConnectionError):
    """No manager answers, and the client has no shard map, or all nodes in it are gone.

    `certain`: True if no manager can be listening at its endpoint; False if it may just be silent.
    """

    certain = False


NOT_LISTENING: Final = "nothing listens there"
RESTART_ADVICE: Final = "; if its nodes still run, start its manager again, on the same --state-dir"
"""Added to the advice to start a cluster, because this one may have lost only its manager."""


def unreachable(endpoint: str, reason: str, *, certain: bool = True) -> ManagerUnreachable:
    """The error for an unreachable manager at `endpoint`, with advice if nothing listens there."""
    advice = (
        f": start a cluster with `zkv-launch start`, or name another manager{RESTART_ADVICE}"
        if reason == NOT_LISTENING
        else ""
    )
    error = ManagerUnreachable(f"no manager answers at {endpoint}: {reason}{advice}", endpoint=endpoint)
    error.certain = certain
    return error


class NotFormed(Unavailable):
    """The cluster has not formed: the manager still waits for nodes to join."""


class ShardUnavailable(Unavailable):
    """The shard of this key has no primary that serves."""


class TimedOut(ZkvError, TimeoutError):
    """The request's deadline passed.

    Here `outcome_unknown` is True by default: a request that was sent and not answered may have been done.
    """

    def __init__(
        self,
        message: str,
        *,
        outcome_unknown: bool = True,
        endpoint: str | None = None,
        shard: int | None = None,
        tries: int = 0,
    ) -> None:
        super().__init__(message, outcome_unknown=outcome_unknown, endpoint=endpoint, shard=shard, tries=tries)


class ProtocolError(ZkvError):
    """A peer sent something that the protocol does not allow."""


class ClosedError(ZkvError):
    """The client is closed."""


class LaunchError(ZkvError):
    """A cluster of local processes could not be started, or a request to its launcher failed.

    `exit_status`: the exit status of a command that ends with this error: 2 if it was asked for something impossible (a
    port in use, an unknown name), else 3, as with all commands.
    """

    def __init__(self, message: str, *, exit_status: int = 3, **details: Any) -> None:
        super().__init__(message, **details)
        self.exit_status = exit_status
        self.nodes: list[dict[str, Any]] = []
        """The nodes that a request to add several has started despite this error."""


class NotRunning(LaunchError):
    """No launcher runs in the run directory."""


class NoAnswer(LaunchError):
    """The launcher did not answer in time. It may still carry out the request."""
