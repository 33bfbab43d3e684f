"""Record in the event log that someone has flushed or loaded keys.

The nodes see only single writes, so the command reports what it has done, with the verb `record`. A client may send
this verb (SAFETY 38), which changes nothing but the log.

Invariant: the event begins with the identity that the connection has proven, and a user can name only a namespace that
it may write. Everything else is the sender's claim, which is cut to a fixed length and made printable.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from zkv.core.key_names import NAMESPACE_CHARS, shortened
from zkv.core.manager.admin.refusal import CommandRefused
from zkv.core.manager.cluster_state import ClusterState
from zkv.core.protocol.addresses import SHARED, ClientRoute, ReaderRoute
from zkv.core.protocol.wire import Malformed
from zkv.core.text import one_line

RECORD: Final = "record"
ACTIONS: Final = {"flush": "flushed", "load": "loaded"}
"""For each kind of event, the verb of its text."""
ACCOUNT_CHARS: Final = 100
DETAIL_CHARS: Final = 600
REPEATS_SEARCHED: Final = 256
"""The number of recent events among which a repeated request is recognised."""
_NOT_IN_ACCOUNTS: Final = re.compile(r"[^\w.@-]")


def record(state: ClusterState, route: bytes, args: Mapping[str, Any]) -> dict[str, Any]:
    """Add the event that `args` describes, unless the request is a repetition. Raises CommandRefused or Malformed."""
    action = args.get("action")
    keys = args.get("keys")
    request = args.get("request")
    namespace = args.get("namespace")
    account = args.get("account")
    detail = args.get("detail")
    usage = f"action must be one of {', '.join(ACTIONS)}, and account and detail must be strings"
    if not isinstance(action, str) or action not in ACTIONS:
        raise Malformed(usage)
    if not isinstance(account, str) or not isinstance(detail, str):
        raise Malformed(usage)
    if not all(type(number) is int and 0 <= number < 2**53 for number in (keys, request)):
        raise Malformed("keys and request must be integers from 0 to 2**53 - 1")
    if not isinstance(namespace, str | None):
        raise Malformed("namespace must be a string, or nil for all namespaces")
    who, user = _identify(state, route, namespace)
    recent = state.log.after(state.log.last - REPEATS_SEARCHED, REPEATS_SEARCHED)
    if any((event.get("request"), event.get("user")) == (request, user) for event in recent):
        return {}
    if isinstance(route, ClientRoute) and not state.admin.client_events.take(route.user, state.now_ms):
        raise CommandRefused(f"{who} has added too many events recently")
    account = _NOT_IN_ACCOUNTS.sub("?", account[:ACCOUNT_CHARS])
    if namespace:
        namespace = _printable(namespace, NAMESPACE_CHARS)
    what = "1 key" if keys == 1 else f"{keys} keys"
    if namespace:
        what += f" in the namespace {namespace!r}"
    text = f"{who} ({account}) {ACTIONS[action]} {what}: {_printable(detail, DETAIL_CHARS)}"
    state.log.add(action, text, user=user, account=account, namespace=namespace, keys=keys, request=request)
    return {}


def _identify(state: ClusterState, route: bytes, namespace: str | None) -> tuple[str, str | None]:
    """Return a description of the sender, and its name if it is a user. Refuse one that cannot have changed keys."""
    if not isinstance(route, ClientRoute):
        return "an operator", None
    if route.user == SHARED and not isinstance(route, ReaderRoute):
        return "a client with the shared secret", None
    user = state.users.table.users.get(route.name)
    if user is not None and user.id == route.user:
        may_write = any(user.grants.values()) if namespace is None else user.grants.get(namespace)
        if may_write:
            return f"the user {user.name}", user.name
    raise CommandRefused("this secret does not allow writes to those keys")


def _printable(text: str, limit: int) -> str:
    return shortened(one_line(text[: limit + 1]), limit)
