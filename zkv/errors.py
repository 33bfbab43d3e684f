"""The exceptions that zkv raises.

    ZkvError
    ├── UsageError (also ValueError)   a key, value or argument is invalid; nothing was changed
    │   ├── SettingError               a setting is out of range or conflicts with another
    │   ├── TooLarge                   a key, a value, a sum or a transaction exceeds its limit
    │   ├── AccessDenied               the secret is missing or wrong, or does not permit the request
    │   ├── Unsupported                the releases of the client and the cluster are too far apart
    │   └── AdminRefused               the manager rejected a request, for example to drain a node
    ├── WrongType (also TypeError)     the stored value has the wrong type for the operation or for this client
    ├── Unavailable                    the cluster cannot serve the request now; a later retry may succeed
    │   ├── ManagerUnreachable         (also ConnectionError) neither the manager nor any known node responds
    │   ├── NotFormed                  the manager is waiting for nodes to join
    │   └── ShardUnavailable           the key's shard has no active primary
    ├── TimedOut (also TimeoutError)   the deadline passed; check `outcome_unknown`
    ├── OutOfMemory                    the node or the quota has no room for the write
    ├── ConditionFailed                a condition in an atomic pipeline did not hold; nothing was changed
    ├── WatchLost                      the cluster no longer has the events that a watch missed
    ├── EntriesLost                    entries of a stream were removed before a follower read them
    ├── GroupDeleted                   a consumer group was deleted while a worker was using it
    ├── LockLost                       another client may hold the lock or the job now
    ├── LaunchError                    a cluster could not be started or changed
    ├── ProtocolError                  a peer sent an invalid message
    └── ClosedError                    the client has been closed

`except ZkvError` catches all of them. A missing key is not an error: `get` returns None or the default.

Every exception has the attribute `outcome_unknown`. After a failed write, it is False only if it is certain that the
write has not taken effect and never will (SAFETY 25). If the operation was sent, `endpoint`, `shard` and `tries` tell
where and how often. The exceptions can be pickled.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

__all__ = [
    "AccessDenied",
    "ClosedError",
    "ConditionFailed",
    "EntriesLost",
    "GroupDeleted",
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


_SECRET: Final = r"zkv[0-9]+_(member|client|reader)_[0-9]+_[0-9a-f]{16}".replace("_", r"(?:[\s.+]|%20){1,8}")
"""Matches a line of a secret file and the form in one line, also after a URL has encoded them."""


def holds_secret(text: str) -> bool:
    """Return whether the content of a secret appears in `text`."""
    return "zkv" in text and re.search(_SECRET, text) is not None


def without_secrets(message: str) -> str:
    """Return a message without the keys of any secret that it quotes, such as one that was passed as an address."""
    return re.sub("[0-9a-f]{16,}", "…", message) if isinstance(message, str) and holds_secret(message) else message


class ZkvError(Exception):
    """The base class of all exceptions that zkv raises. It has these attributes:

    - `outcome_unknown`: True if the failed write may have taken effect, or may still do so.
    - `endpoint`: the address (`tcp://HOST:PORT`) of the node or manager that the request was meant for, or None.
    - `shard`: the number of the key's shard, or None.
    - `tries`: the number of attempts that were sent.
    - `former`: if a `getset` or a pop succeeded but the value that it removed could not be decoded, a function that
      tries to decode that value again. Otherwise None.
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
        super().__init__(without_secrets(message))
        self.outcome_unknown = outcome_unknown
        self.endpoint = endpoint
        self.shard = shard
        self.tries = tries

    def __str__(self) -> str:
        where = []
        if self.shard is not None:
            where.append(f"shard {self.shard}")
            if self.endpoint is not None:
                where.append(self.endpoint)
        if self.tries:
            where.append(f"{self.tries} attempts" if self.tries > 1 else "1 attempt")
        message = super().__str__()
        return f"{message} ({', '.join(where)})" if where else message

    def __reduce__(self) -> tuple[object, ...]:
        # By default, only an exception's positional arguments are pickled. An exception from a worker process would
        # lose its attributes, and an unknown outcome would be mistaken for a write that did not happen.
        return (type(self), self.args, dict(vars(self)))


class UsageError(ZkvError, ValueError):
    """A key, value or argument is invalid. Nothing was changed."""


class SettingError(UsageError):
    """A setting is out of range, or several settings conflict. The message names them."""


class AccessDenied(UsageError):
    """The cluster requires a secret, and this process's secret is missing, wrong or insufficient.

    A user may use only its namespaces, a read-only secret does not permit writes, and no client secret permits
    administrative requests. Retrying does not help.
    """


class Unsupported(UsageError):
    """The releases of the client and the cluster are too far apart, or they speak different protocols.

    The message says what to upgrade. Retrying does not help until that is done.
    """


class WrongType(ZkvError, TypeError):
    """The stored value has a type that the operation does not support or that this client cannot read.

    For example, `get` raises it for a key that holds a collection, and `incr` for a value that is not a number.

    Nothing was changed, unless `outcome_unknown` is True. That is the case if a `getset`, a pop or an atomic pipeline
    has taken effect, but its result could not be decoded.
    """


class TooLarge(UsageError):
    """A key, value or transaction exceeds its limit, or a sum does not fit into 64 bits.

    The write has stored nothing. If a call such as `Client.mput` has stored some of its other items, `outcome_unknown`
    is True.
    """


class OutOfMemory(ZkvError):
    """The write would exceed the memory limit of the key's primary, or the quota of its namespace.

    The write has stored nothing, and reads and deletes still work. If a call such as `Client.mput` has stored some of
    its other items, `outcome_unknown` is True.

    `used_bytes` is the memory that the node's entries use by its own accounting, and `limit_bytes` is its limit. If a
    quota has refused the write, `namespace` is the name of the namespace, and the two numbers are the bytes of the
    namespace and its quota. Otherwise `namespace` is None. In a cluster with users, a node does not reveal its exact
    use of memory, and reports the use at which it is full.

    A node whose disk is nearly full also refuses writes with this error. Both numbers are then 0.
    """

    def __init__(
        self,
        message: str,
        *,
        used_bytes: int = 0,
        limit_bytes: int = 0,
        namespace: str | None = None,
        outcome_unknown: bool = False,
        endpoint: str | None = None,
        shard: int | None = None,
        tries: int = 0,
    ) -> None:
        super().__init__(message, outcome_unknown=outcome_unknown, endpoint=endpoint, shard=shard, tries=tries)
        self.used_bytes = used_bytes
        self.limit_bytes = limit_bytes
        self.namespace = namespace


class ConditionFailed(ZkvError):
    """The condition of an operation in an atomic pipeline, such as `if_absent`, did not hold. Nothing was changed.

    An atomic pipeline also raises it in place of IndexError, KeyError and ValueError, for example if a pop finds no
    item.
    """


class WatchLost(ZkvError):
    """The cluster no longer has the events after a watch's position, because the watch fell too far behind.

    It is also raised if a restore has undone events that were delivered, or if the position belongs to another cluster.
    Read the keys again to learn their state.
    """


class EntriesLost(ZkvError):
    """Entries of a stream were removed before a follower read them, or it cannot be known whether any were.

    `resume_after` is the id after which a new follower gets all entries that are left.
    """

    resume_after = "0-0"


class GroupDeleted(ZkvError):
    """A consumer group was deleted while a worker was using it. `Stream.group` creates a new group of that name."""


class LockLost(ZkvError):
    """A lock or a job is no longer held, and another client may hold it now.

    A lock is lost if another client has acquired it after its time to live, or if its key was deleted. A job is lost if
    it was taken by another worker, completed or cancelled, or if its consumer group was deleted.
    """


class Unavailable(ZkvError):
    """The cluster cannot serve the request at the moment. A later retry may succeed."""


class ManagerUnreachable(Unavailable, ConnectionError):
    """No manager responds, and the client either has no shard map or cannot reach any node in it.

    `certain` is True if it is certain that no manager is listening at the endpoint, and False if one may merely be
    unresponsive.
    """

    certain = False


NOT_LISTENING: Final = "nothing listens there"
START_COMMAND: Final = "zkv start --detach"
"""The command that errors recommend if no cluster is running. It leaves the terminal free for the next attempt."""
_DEFAULT_MANAGER: Final = "tcp://127.0.0.1:5550"
"""Equals `DEFAULT_MANAGER` of `zkv.core.settings`, which imports this module."""


def _start_advice(endpoint: str) -> str:
    """Return the step after which a manager listens at `endpoint`."""
    if endpoint == _DEFAULT_MANAGER:
        return f"start a cluster with `{START_COMMAND}`"
    host, _, port = endpoint.rpartition(":")
    if host in ("tcp://127.0.0.1", "tcp://localhost"):
        return f"start a cluster with `{START_COMMAND} --port {port}`"
    return (
        "start the manager at that address, with the same state if it has run before; "
        "if it is running, it needs --bind to serve other machines"
    )


def unreachable(endpoint: str, reason: str, *, certain: bool = True) -> ManagerUnreachable:
    """Return the exception for an unreachable manager at `endpoint`, with advice if nothing is listening there."""
    advice = f": {_start_advice(endpoint)}" if reason == NOT_LISTENING else ""
    error = ManagerUnreachable(f"no manager answers at {endpoint}: {reason}{advice}", endpoint=endpoint)
    error.certain = certain
    return error


class NotFormed(Unavailable):
    """The cluster has not formed yet: the manager is waiting for nodes to join."""


class ShardUnavailable(Unavailable):
    """The key's shard has no active primary."""


class TimedOut(ZkvError, TimeoutError):
    """The deadline of the request passed.

    `outcome_unknown` defaults to True, because a request that received no reply may have been executed.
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
    """A peer sent a message that violates the protocol."""


class ClosedError(ZkvError):
    """The client, watch, follower or mirror has been closed."""


class LaunchError(ZkvError):
    """A cluster could not be started, or a request to its launcher failed.

    `exit_status` is the status with which a command exits on this error: 2 if the request was invalid (for example a
    port in use or an unknown node name), and otherwise 3.
    """

    def __init__(self, message: str, *, exit_status: int = 3, **details: Any) -> None:
        super().__init__(message, **details)
        self.exit_status = exit_status
        self.nodes: list[dict[str, Any]] = []
        """The nodes that were started before the error, if the request was to add several."""


class NotRunning(LaunchError):
    """No launcher is running in the run directory."""


class NoAnswer(LaunchError):
    """The launcher did not reply in time. It may still execute the request."""
