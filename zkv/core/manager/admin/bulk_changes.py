"""Record in the event log that someone has flushed or loaded keys.

The nodes see only single writes, so the writer tells the manager. Every flush sends `announce-flush` before its first
delete, and does not wait for the reply. A command also reports its result when it ends, with `record`. A client may
send both verbs (SAFETY 38), which change nothing but the log.

Invariants:

- The event begins with the identity that the connection has proven, and a user can name only a namespace that it may
  write. Everything else is the sender's claim, which is cut to a fixed length and made printable.
- The time of the event is not later than the first write, however late the report arrives, provided that the sender
  has the right date. A restore to that time therefore undoes the whole change.
- An announcement beyond the limits of `FlushLimits` changes nothing, so it causes no write of the manager's state.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from zkv.core.key_names import NAMESPACE_CHARS, shortened
from zkv.core.manager.admin.refusal import CommandRefused
from zkv.core.manager.cluster_state import ClusterState
from zkv.core.protocol.addresses import SHARED, ClientRoute, ReaderRoute
from zkv.core.protocol.wire import Malformed
from zkv.core.text import one_line

RECORD: Final = "record"
ACTIONS: Final = {"flush": "flushed", "load": "loaded", "restore": "restored"}
"""For each kind of event, the verb of its text."""
ACCOUNT_CHARS: Final = 100
DETAIL_CHARS: Final = 600
REPEATS_SEARCHED: Final = 256
"""The number of recent events among which a repeated request is recognised."""
NOTABLE_DELAY_MS: Final = 2000
"""An event that is dated back by more than this says so, because the cause may be a wrong date of the sender."""
_NOT_IN_ACCOUNTS: Final = re.compile(r"[^\w.@-]")


class _Report(NamedTuple):
    """The checked fields that both verbs have."""

    request: int
    namespace: str | None
    """None for all namespaces."""
    account: str
    detail: str
    started_ms: int
    """The Unix time before the first write."""


class _Sender(NamedTuple):
    description: str
    user: str | None


def announce_flush(state: ClusterState, route: bytes, args: Mapping[str, Any]) -> dict[str, Any]:
    """Add the event of a flush that begins, if it is new and within the limits. Raises Malformed.

    The reply confirms the request in any case, because the client would otherwise send it again.
    """
    report = _read_report(args, state.log.wall_ms)
    confirmation = {"request": report.request}
    sender = _identify(state, route, report.namespace)
    if sender is None or _is_repeated(state, sender, report):
        return confirmation
    if state.admin.flushes.take(sender.user, route, (report.namespace, report.detail), state.now_ms):
        _add_event(state, "flush", sender, report, "began to flush keys", None)
    return confirmation


def record(state: ClusterState, route: bytes, args: Mapping[str, Any]) -> dict[str, Any]:
    """Add the result that `args` describes, unless the request is a repetition. Raises CommandRefused or Malformed."""
    action = args.get("action")
    if not isinstance(action, str) or action not in ACTIONS:
        raise Malformed(f"action must be one of {', '.join(ACTIONS)}")
    keys = _number(args.get("keys"), "keys")
    report = _read_report(args, state.log.wall_ms)
    sender = _identify(state, route, report.namespace)
    if sender is None:
        raise CommandRefused("this secret does not allow writes to those keys")
    if _is_repeated(state, sender, report):
        return {}
    if isinstance(route, ClientRoute) and not state.admin.client_events.take(route.user, state.now_ms):
        raise CommandRefused(f"{sender.description} has added too many events recently")
    what = "1 key" if keys == 1 else f"{keys} keys"
    _add_event(state, action, sender, report, f"{ACTIONS[action]} {what}", keys)
    return {}


def _read_report(args: Mapping[str, Any], wall_ms: int) -> _Report:
    namespace = args.get("namespace")
    account = args.get("account")
    detail = args.get("detail")
    if not isinstance(account, str) or not isinstance(detail, str):
        raise Malformed("account and detail must be strings")
    if not isinstance(namespace, str | None):
        raise Malformed("namespace must be a string, or nil for all namespaces")
    return _Report(
        request=_number(args.get("request"), "request"),
        namespace=namespace,
        account=_NOT_IN_ACCOUNTS.sub("?", account[:ACCOUNT_CHARS]),
        detail=_printable(detail, DETAIL_CHARS),
        started_ms=min(_number(args.get("started_ms", wall_ms), "started_ms"), wall_ms),
    )


def _number(value: object, name: str) -> int:
    if type(value) is not int or not 0 <= value < 2**53:
        raise Malformed(f"{name} must be an integer from 0 to 2**53 - 1")
    return value


def _identify(state: ClusterState, route: bytes, namespace: str | None) -> _Sender | None:
    """Return who has sent a report, or None if that identity cannot have changed the keys."""
    if not isinstance(route, ClientRoute):
        return _Sender("an operator", None)
    if route.user == SHARED and not isinstance(route, ReaderRoute):
        return _Sender("a client with the shared secret", None)
    user = state.users.table.users.get(route.name)
    if user is not None and user.id == route.user:
        may_write = any(user.grants.values()) if namespace is None else user.grants.get(namespace)
        if may_write:
            return _Sender(f"the user {user.name}", user.name)
    return None


def _is_repeated(state: ClusterState, sender: _Sender, report: _Report) -> bool:
    return any(
        (event.data.get("request"), event.data.get("user")) == (report.request, sender.user)
        for event in state.log.newest(REPEATS_SEARCHED)
    )


def _add_event(state: ClusterState, kind: str, sender: _Sender, report: _Report, deed: str, keys: int | None) -> None:
    namespace = report.namespace
    if namespace:
        namespace = _printable(namespace, NAMESPACE_CHARS)
        deed += f" in the namespace {namespace!r}"
    delay_ms = state.log.wall_ms - report.started_ms
    if delay_ms > NOTABLE_DELAY_MS:
        deed += f" (reported {delay_ms // 1000} s after this time)"
    state.log.add_at(
        report.started_ms,
        kind,
        f"{sender.description} ({report.account}) {deed}: {report.detail}",
        user=sender.user,
        account=report.account,
        namespace=namespace,
        keys=keys,
        request=report.request,
    )


def _printable(text: str, limit: int) -> str:
    return shortened(one_line(text[: limit + 1]), limit)
