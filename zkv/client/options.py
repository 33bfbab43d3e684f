"""The options of a client, checked once for both faces."""

from __future__ import annotations

import os
import re
import sys
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from textwrap import dedent
from typing import TYPE_CHECKING, Any, Final

from zkv.client.arguments import ack_level, read_op
from zkv.client.results import CallReport
from zkv.core.client.calls import Call
from zkv.core.client.client import ClientCore
from zkv.core.durations import Duration, seconds
from zkv.core.locations import Location, checked_namespace, parse_location
from zkv.core.operations import INCR_WITH_TTL, label_of
from zkv.core.settings import DEFAULT_MANAGER, ClusterSettings, managers_in, split_endpoint
from zkv.core.shardmap import STATE_NAMES
from zkv.errors import SettingError, UsageError, ZkvError
from zkv.runtime.client.discovery import find_manager, find_secret
from zkv.runtime.client.shared_connections import BaseConnection, ConnectionUser
from zkv.runtime.clock import now_ms
from zkv.runtime.transport.secret import CLIENT, READER, checked_secret, read_secrets
from zkv.values import RAW, TYPED, Encoding, Typed, encoding_of

if TYPE_CHECKING:
    from zkv.codecs import Codec

STAT_NAMES: Final = ("requests", "operations", "retries", "hedges", "hedged operations")
"""The result of `stats`."""
DEFAULT_TIMEOUT_S: Final = 5.0
"""Compared by identity, to tell the default from a timeout that the caller gave."""
TIMEOUT_LIMIT_S: Final = 120.0
"""Longest timeout of a call. Replicas remember a write for longer than that (`session_ttl_ms`)."""


class ClientBase:
    """The options of a client.

    Args:
        manager: the cluster, as `zkv://HOST:PORT`, `tcp://HOST:PORT` or `HOST:PORT`, optionally followed by
            `/NAMESPACE` and `?secret=FILE&timeout_s=SECONDS`. None: that of the environment variable ZKV_MANAGER; else
            the cluster that `zkv-launch` runs in ZKV_RUN_DIR, or in ~/.zkv/default; else `tcp://127.0.0.1:5550`. Until
            there is a cluster, each call looks again.
        timeout_s: default deadline of a call, in seconds, including all retries; at most 120.
        namespace: keeps this client's keys, locks and queues apart from those of other namespaces, and from keys
            without one. A namespace is no security boundary. None: that of the URL, if it has one.
        read: "primary": the key's primary answers; "any": any in-sync replica answers if it holds a read lease and
            knows that the value is committed, and sends the client to the primary otherwise (both are linearizable);
            "stale": any in-sync replica answers with a committed value, which need not be the newest.
        hedge: for "any" and "stale": ask a second replica if a read takes longer than usual; at most 5 % more reads.
        sticky: for "any" and "stale": always ask the same replica of a key, as long as it answers.
        ack: "all": a write is acknowledged once every in-sync replica has it; "primary": once its primary has it. Then
            a crash of the primary may lose the write, and nobody reads it before all have it. None: the cluster's
            default.
        raw: values are bytes-like objects, and come back as bytes, untouched: for programs with their own encoding.
        codec: an object with `encode(value) -> bytes` and `decode(data) -> value`, for values that zkv has no type for;
            see `zkv.codecs`.
        subscribe: listen to changes of the shard map. Without it the client asks the manager if a node does not answer.
        secret: the file with the cluster's secret (docs/SECURITY.md). None: that of the environment variable
            ZKV_SECRET_FILE; else that of the cluster in the run directory, if this is the one. "": no secret.
        on_call: is given a `CallReport` after each call, in the caller's thread: for metrics (docs/MONITORING.md). It
            is not pickled with the client.

    `read`, `ack` and `timeout_s` can also be given with each call. Every argument in seconds may be a `timedelta`.
    Nothing is sent before the first call, and the manager is needed only for the shard map.

    Raises (all calls):
        UsageError: a key, value or argument that zkv does not take; nothing was sent.
        AccessDenied: the secret is missing or wrong, or cannot write.
        ManagerUnreachable, NotFormed: no shard map within the deadline.
        ShardUnavailable: every copy of a key's shard is gone or silent.
        TimedOut: the deadline passed.
        ClosedError: after `close`.
    After a failed write `error.outcome_unknown` says whether it may have been done nevertheless.
    """

    def __init__(
        self,
        manager: str | None = None,
        timeout_s: Duration = DEFAULT_TIMEOUT_S,
        *,
        namespace: str | None = None,
        read: str = "primary",
        hedge: bool = False,
        sticky: bool = False,
        ack: str | None = None,
        raw: bool = False,
        codec: Codec | None = None,
        subscribe: bool = True,
        secret: str | os.PathLike[str] | None = None,
        on_call: Callable[[CallReport], object] | None = None,
    ) -> None:
        if not (on_call is None or callable(on_call)):
            raise UsageError(f"on_call is {on_call!r}, it must be a function that takes a CallReport")
        self._on_call = on_call
        location = Location("") if manager is None else _location_of(manager)
        self.namespace = None if namespace is None else checked_namespace(namespace)
        self._adopt_namespace(location.namespace, "the URL")
        self._has_explicit_manager = bool(location.managers)
        self.manager = location.managers or DEFAULT_MANAGER
        if not self._has_explicit_manager:
            default = Location("")
            with suppress(UsageError):  # the first call reports a malformed ZKV_MANAGER
                default = _location_in_environment()
            self._adopt_namespace(default.namespace, "ZKV_MANAGER")
            if location.timeout_s is None:
                location = location._replace(timeout_s=default.timeout_s)
        if timeout_s is DEFAULT_TIMEOUT_S and location.timeout_s is not None:
            timeout_s = location.timeout_s
        secret = location.secret if secret is None else secret
        self._given_secret = None if secret is None else checked_secret(secret)
        self._secret = self._given_secret or ""
        self.timeout_s = checked_timeout(timeout_s)
        self._read, self._read_name = read_op(read), read
        self._ack, self._ack_name = ack_level(ack), ack
        self._hedge, self._sticky, self._subscribe = bool(hedge), bool(sticky), bool(subscribe)
        self._codec, self._given_codec = _encoding(raw, codec), codec
        self._numbers: Encoding = TYPED
        self._user = ConnectionUser()
        self._local_cluster: Any = None
        """Kept alive as long as this client: the `LocalCluster` that made it."""
        self._lock_releases: set[Any] = set()
        """Futures of locks that are being given back: `AsyncClient.close` waits for them."""
        self._stats_baseline: Counter[str] = Counter()
        """What the connection had sent before this client used it."""

    def _adopt_namespace(self, namespace: str | None, source: str) -> None:
        """Use the namespace that `source` names, if any. Raises SettingError if the client has another one."""
        if namespace is not None and self.namespace not in (None, namespace):
            raise SettingError(
                f"this client has the namespace {self.namespace!r}, but {source} names {namespace!r}: use only one"
            )
        self.namespace = self.namespace or namespace

    def _connection_options(self) -> dict[str, Any]:
        role = READER if self._secret and read_secrets(self._secret)[0].role == READER else CLIENT
        return {
            "subscribe": self._subscribe,
            "hedging": self._hedge,
            "sticky": self._sticky,
            "secret": self._secret,
            "role": role,
        }

    def _is_usable(self, connection: BaseConnection) -> bool:
        """Whether this client can keep its connection."""
        if connection.is_unusable:
            return False
        return bool(connection.map.version) or not self._discover_cluster()

    def _discover_cluster(self) -> bool:
        """Look again for manager and secret if the program named none: a cluster may have been started since. Returns
        whether it is another one. Raises UsageError, ManagerUnreachable."""
        previous = self.manager, self._secret
        if not self._has_explicit_manager:
            default = _location_in_environment()
            self._adopt_namespace(default.namespace, "ZKV_MANAGER")
            self.manager = default.managers or find_manager()
        if self._given_secret is None:
            self._secret = find_secret(self.manager) or self._secret  # it never goes on with an open cluster
        return (self.manager, self._secret) != previous

    def _may_have_old_nodes(self) -> bool:
        """Whether the cluster may have a node of zkv 0.1: it has not confirmed a feature that all later nodes have."""
        return any(INCR_WITH_TTL in host.core.state.gate.closed_ops for host in self._user.connections[-1:])

    def _disconnect(self) -> None:
        self._user.leave()
        self._local_cluster = None

    def _collect_stats(self, core: ClientCore) -> dict[str, int]:
        """The result of `stats`."""
        return {name: core.counts[name] - self._stats_baseline[name] for name in STAT_NAMES}

    @contextmanager
    def _reporting(self, call: Call) -> Iterator[None]:
        """Tell `on_call` of a finished call, whose outcome the block makes."""
        retries = max([1, *(batch.attempts for batch in call.batches)]) - 1
        error = next((failure.kind.replace(" ", "_") for failure in call.failures.values()), "")
        try:
            yield
        except ZkvError as refusal:
            error = error or re.sub(r"\B(?=[A-Z])", "_", type(refusal).__name__).lower()
            raise
        finally:
            self._report(call, retries, error)

    def _report(self, call: Call, retries: int, error: str) -> None:
        if self._on_call is None or not call.count:
            return
        op = call.op if isinstance(call.op, int) else call.op[0] * (len(set(call.op)) == 1)
        try:
            self._on_call(CallReport(label_of(op), call.count, (now_ms() - call.started_ms) / 1000, retries, error))
        except Exception as callback_error:  # noqa: BLE001  # a write that was done must not look as if it had failed
            warnings.warn(f"on_call has raised {callback_error!r}", RuntimeWarning, stacklevel=6)

    def __reduce__(self) -> tuple[Callable[[], ClientBase], tuple[()]]:
        """Pickle the client's options: another process gets a client like this one, with its own connection."""
        options: dict[str, Any] = {
            "namespace": self.namespace,
            "read": self._read_name,
            "hedge": self._hedge,
            "sticky": self._sticky,
            "ack": self._ack_name,
            "raw": self._codec is RAW,
            "codec": self._given_codec,
            "subscribe": self._subscribe,
            "secret": self._secret or self._given_secret,
        }
        return partial(type(self), self.manager, self.timeout_s, **options), ()

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        """A client that was not closed leaves its connection here, with a ResourceWarning."""
        user = vars(self).get("_user")  # missing if the options were refused
        if user is not None and user.connections and not is_finalizing():
            name = repr(self)
            user.leave_soon()
            warnings.warn(f"unclosed {name}", ResourceWarning, source=self, stacklevel=2)

    def _timeout_ms(self, timeout_s: Duration | None) -> float:
        return 1000 * (self.timeout_s if timeout_s is None else checked_timeout(timeout_s))

    def _repr_html_(self) -> str:
        """For notebooks: the cluster as of the last call. Nobody is asked."""
        from zkv.client.notebook import table

        rows = [
            (member.name, STATE_NAMES[member.state], member.endpoint, len(host.map.by_primary.get(member.boot, ())))
            for host in self._user.connections[-1:]
            for member in host.map.members.values()
        ]
        link = getattr(self._local_cluster, "dashboard", None)
        return table(repr(self), ("node", "at the last call", "endpoint", "primaries"), sorted(rows), link)

    def __repr__(self) -> str:
        namespace = "" if self.namespace is None else f", namespace={self.namespace!r}"
        return f"{type(self).__name__}({self.manager!r}{namespace}{', closed' if self._user.closed else ''})"


def _encoding(raw: bool, codec: Codec | None) -> Encoding:
    """Return the encoding for a client's values. Raises UsageError."""
    if codec is None:
        return RAW if raw else TYPED
    if raw:
        raise UsageError("a client is either raw or has a codec: raw=True takes bytes, and nothing to encode")
    if isinstance(codec, type) or not all(callable(getattr(codec, name, None)) for name in ("encode", "decode")):
        raise UsageError(
            f"codec is {codec!r}: it must be an object with the methods encode(value) -> bytes and decode(data) -> "
            "value, such as zkv.codecs.PickleCodec()"
        )
    return encoding_of(Typed(codec))


def client_docstring(intro: str) -> str:
    """Return the docstring of a face: `intro`, then what both faces share."""
    shared = (ClientBase.__doc__ or "").partition("\n")[2]
    return "\n\n".join(dedent(text).strip() for text in (intro, shared))


def _location_of(manager: str, name: str = "manager") -> Location:
    """Parse the name of a cluster. Plain `tcp://` endpoints keep their spelling. Raises SettingError."""
    with suppress(SettingError, AttributeError, TypeError):
        if not any(re.search("[/?]", split_endpoint(endpoint)[0]) for endpoint in managers_in(manager)):
            return Location(manager)
    return parse_location(manager, name)


def _location_in_environment() -> Location:
    text = os.environ.get("ZKV_MANAGER")
    return _location_of(text, "ZKV_MANAGER") if text else Location("")


def checked_timeout(timeout_s: Duration) -> float:
    """Return the timeout in seconds. Raises UsageError if it is invalid."""
    timeout_s = seconds(timeout_s)
    limit_s = min(TIMEOUT_LIMIT_S, ClusterSettings().timeout_limit_ms / 1000)
    if not isinstance(timeout_s, int | float) or not 0 < timeout_s <= limit_s:
        raise UsageError(f"timeout_s is {timeout_s!r}, it must be above 0 and at most {limit_s:g} seconds")
    return float(timeout_s)


__all__ = ["STAT_NAMES", "TIMEOUT_LIMIT_S", "ClientBase", "checked_timeout", "client_docstring"]
