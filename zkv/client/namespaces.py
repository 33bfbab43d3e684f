"""Apply a client's namespace: add its prefix to the keys of plans, and strip it from scan pages and events.

The layers above plans (operations, pipelines, locks, queues) see only the keys that the application passed.
`zkv.core.namespaces` defines the stored format.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from typing import Any

from zkv.client.plans import Many, One
from zkv.client.results import Key
from zkv.core.client.calls import Call, OpResult
from zkv.core.namespaces import hidden_from, prefix_of, split
from zkv.core.protocol import wire
from zkv.core.settings import MAX_KEY_BYTES
from zkv.core.shardmap import ShardMap
from zkv.values import check_keys


def stored_key(namespace: str | None, key: Key) -> Key:
    """Return a key or a prefix in the form in which nodes store it."""
    if namespace is None:
        return key
    prefix = prefix_of(namespace)
    return prefix + key if isinstance(key, str) else prefix.encode() + key


def in_namespace(namespace: str, plan: Any) -> Any:
    """Return a copy of `plan` with prefixed keys. Raise TooLarge if the prefix makes a key too long."""
    prefix = prefix_of(namespace)
    if type(plan) is One:
        return _prefix_one(prefix, plan)
    return _prefix_many(prefix, plan) if type(plan) is Many and not plan.stored else plan


def strip_namespace(prefix: Key, keys: Sequence[Any], *columns: Sequence[Any]) -> list[Any]:
    """Strip the namespace from the keys that a node returned for the stored prefix `prefix`. Return [keys, *columns].

    Nodes of zkv 0.1 also return namespaced keys to a client without a namespace. Those rows are dropped.
    """
    if prefix_length := len(prefix) - len(split(prefix)[1]):
        return [[key[prefix_length:] for key in keys], *columns]
    if hidden := hidden_from(prefix):
        indexes = [index for index, key in enumerate(keys) if not key.startswith(hidden)]
        if len(indexes) < len(keys):
            return [column and [column[index] for index in indexes] for column in (keys, *columns)]
    return [keys, *columns]


def _prefix_one(prefix: str, plan: One[Any]) -> One[Any]:
    def finish(reply: OpResult, shard_map: ShardMap) -> Any:
        if reply.status == wire.TOO_LARGE:
            _add_prefix_length(reply.value, prefix)
        return plan.finish(reply, shard_map)

    (key,) = _prefixed(prefix, (plan.key,))
    return One(
        plan.op,
        key,
        finish,
        value=plan.value,
        operand=plan.operand,
        timeout_s=plan.timeout_s,
        ack=plan.ack,
        ttl_ms=plan.ttl_ms,
    )


def _prefix_many(prefix: str, plan: Many[Any]) -> Many[Any]:
    def finish(call: Call, shard_map: ShardMap) -> Any:
        _, values, statuses, _ = call.columns()
        if wire.TOO_LARGE in statuses:
            for limits, status in zip(values, statuses, strict=True):
                if status == wire.TOO_LARGE:
                    _add_prefix_length(limits, prefix)
        return plan.finish(call, shard_map)

    stored = copy(plan)
    stored.keys, stored.finish, stored.stored = _prefixed(prefix, plan.keys), finish, True
    return stored


def _prefixed(prefix: str, keys: Sequence[Key]) -> list[Key]:
    if 4 * max(map(len, keys), default=0) + len(prefix) > MAX_KEY_BYTES:
        check_keys(keys, MAX_KEY_BYTES - len(prefix))  # a longer key would make the node reject the whole request
    binary = prefix.encode()
    return [prefix + key if isinstance(key, str) else binary + key for key in keys]


def _add_prefix_length(limits: Any, prefix: str) -> None:
    """Append the prefix length to the limits in a TOO_LARGE reply, so that the error message can mention it."""
    if isinstance(limits, list):
        limits[2:] = [len(prefix)]
