"""The operations on keys, each written once as a plan. `zkv.client.plans` explains how the front ends run them.

Keys are str, bytes or tuples, which are distinct, as in a dict. Values are returned as the type that was stored; see
`zkv.values`. Every operation is linearizable, and every write takes effect at most once, however often it is retried.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from functools import partial
from itertools import repeat
from math import isfinite
from typing import TYPE_CHECKING, Any, Final

from zkv.client.arguments import (
    ack_level,
    check_atomic_options,
    checked_integer,
    checked_key,
    checked_keys,
    checked_piece,
    checked_ttl_ms,
    checked_version,
    keeping_ttl,
    put_condition,
    read_op,
)
from zkv.client.contention.shared import SharedState
from zkv.client.namespaces import stored_key
from zkv.client.plans import FetchMap, Many, One, Operation, Plan, Procedure, Step, operation
from zkv.client.results import DeleteResult, Entry, Key, PutResult
from zkv.client.transactions.coordinator import execute_atomically
from zkv.client.transactions.view import read_atomically
from zkv.client.translate import (
    call_error,
    cannot_increment,
    check_status,
    error_of,
    kind_name,
    live_version,
    rejection_of,
    seconds_left,
)
from zkv.core import operations
from zkv.core.client.calls import Call, OpResult
from zkv.core.columns import picker
from zkv.core.durations import Duration
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap, shard_of
from zkv.errors import UsageError, ZkvError
from zkv.values import Encoding


class _MisnamedMethod:
    """A placeholder for a method that zkv names differently from other stores.

    Looking it up raises AttributeError with a hint.

    Unlike `__getattr__`, a descriptor does not slow down the lookup of other attributes.

    >>> kv.expire("color", 60)
    Traceback (most recent call last):
    AttributeError: 'Client' object has no attribute 'expire': use touch(key, ttl_s)
    """

    def __init__(self, advice: str) -> None:
        self._advice = advice

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> _MisnamedMethod:
        if instance is None:
            return self  # introspection tools look up every name that dir() lists for a class
        # With name=None, Python does not add its own suggestion ("Did you mean: 'get'?").
        raise AttributeError(
            f"{owner.__name__!r} object has no attribute {self._name!r}: use {self._advice}", name=None
        )


class _MethodHints:
    """Points users of other stores to the equivalent methods of zkv."""

    if not TYPE_CHECKING:
        expire = _MisnamedMethod("touch(key, ttl_s)")

    def __dir__(self) -> list[str]:
        names = super().__dir__()
        return [name for name in names if not isinstance(getattr(type(self), name, None), _MisnamedMethod)]


class KeyOperations(_MethodHints):
    """The operations on a single key, which clients, pipelines and transactions share."""

    _codec: Encoding
    _read: int
    _ack: int
    manager: str

    @operation
    def get(
        self, key: Key, default: Any = None, *, read: str | None = None, timeout_s: Duration | None = None
    ) -> One[Any]:
        """Return the value of `key`, or `default` if the key does not exist.

        >>> kv.put("color", "green")
        PutResult(version=..., server='server...')
        >>> kv.get("color"), kv.get("no such key"), kv.get("no such key", "blue")
        ('green', None, 'blue')
        """
        decode = self._codec.decode

        def finish(reply: OpResult, _: ShardMap) -> Any:
            return decode(reply.value, default)

        return One(self._read if read is None else read_op(read), checked_key(key), finish, timeout_s=timeout_s)

    @operation
    def entry(self, key: Key, *, read: str | None = None, timeout_s: Duration | None = None) -> One[Entry | None]:
        """Return the `Entry` of `key` (value, version and replying server), or None if the key does not exist.

        >>> put = kv.put("color", "green")
        >>> kv.entry("color")
        Entry(key='color', value='green', version=..., server='server...')
        >>> kv.entry("color").version == put.version, kv.entry("no such key")
        (True, None)
        """
        decode = self._codec.decode

        def finish(reply: OpResult, shard_map: ShardMap) -> Entry | None:
            if reply.value is None:
                return None
            return Entry(key, decode(reply.value), reply.version, shard_map.name_of(reply.source))

        return One(self._read if read is None else read_op(read), checked_key(key), finish, timeout_s=timeout_s)

    @operation
    def exists(self, key: Key, *, timeout_s: Duration | None = None) -> One[bool]:
        """Return True if `key` exists. The value is not transferred.

        >>> put = kv.put("color", None)
        >>> kv.exists("color"), kv.exists("no such key")
        (True, False)
        """

        def finish(reply: OpResult, _: ShardMap) -> bool:
            return bool(reply.value)

        return One(operations.EXISTS, checked_key(key), finish, timeout_s=timeout_s)

    @operation
    def version(self, key: Key, *, timeout_s: Duration | None = None) -> One[int]:
        """Return the version of `key`, which may hold a collection, or 0 if it does not exist.

        >>> kv.put("color", "green").version == kv.version("color"), kv.version("no such key")
        (True, 0)
        """
        return One(operations.EXISTS, checked_key(key), live_version, timeout_s=timeout_s)

    @operation
    def kind(self, key: Key, *, timeout_s: Duration | None = None) -> One[str | None]:
        """Return "value", the kind of collection that `key` holds, or None if it does not exist.

        The value is not transferred.

        >>> done = kv.put("color", "green"), kv.deque("recent").append(1)
        >>> kv.kind("color"), kv.kind("recent"), kv.kind("no such key")
        ('value', 'deque', None)
        """

        def finish(reply: OpResult, _: ShardMap) -> str | None:
            return None if reply.value is None else kind_name(reply.value)

        return One(operations.KIND, checked_key(key), finish, timeout_s=timeout_s)

    def _put(
        self,
        key: Key,
        value: Any,
        *,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = None,
        ttl_s: Duration | None = None,
        keep_ttl: bool = False,
        timeout_s: Duration | None = None,
        ack: str | None = None,
    ) -> One[PutResult | None]:
        """Store `value` under `key` and return a `PutResult`.

        By default the call returns once every in-sync replica has the value; see the client's `ack` option. The key
        expires after `ttl_s` seconds. Without `ttl_s` it loses any expiry that it had, unless `keep_ttl` is true.

        At most one condition may be given: `if_absent` requires that the key does not exist, `if_present` that it
        exists, and `if_version` that it has this version (0 means that it does not exist, and None sets no condition).
        If the condition does not hold, nothing is written and None is returned.

        Raises UsageError, before anything is sent, if the value cannot be encoded. Raises TooLarge if the value exceeds
        the cluster's limit (16 MiB by default), and OutOfMemory if the key's primary has no room for it.

        >>> kv.put("owner", "ada", if_absent=True)
        PutResult(version=..., server='server...')
        >>> kv.put("owner", "bob", if_absent=True) is None, kv.get("owner")
        (True, 'ada')
        >>> kv.put("owner", object())
        Traceback (most recent call last):
        zkv.errors.UsageError: cannot store a value of type object. ...
        >>> kv.put("session", "ada", ttl_s=60).version == kv.entry("session").version, 59 < kv.ttl("session") <= 60
        (True, True)
        """
        op, operand = put_condition(if_absent, if_present, if_version)
        if keep_ttl:
            op = keeping_ttl(op, ttl_s)

        def finish(reply: OpResult, shard_map: ShardMap) -> PutResult | None:
            return _write_result(reply, key, shard_map)

        wire_value = self._codec.encode(value)
        return One(
            op,
            checked_key(key),
            finish,
            value=wire_value,
            operand=operand,
            timeout_s=timeout_s,
            ack=self._ack_level(ack),
            ttl_ms=checked_ttl_ms(ttl_s),
        )

    put = operation(_put)

    @operation
    def cas(
        self,
        key: Key,
        value: Any,
        *,
        version: int,
        ttl_s: Duration | None = None,
        timeout_s: Duration | None = None,
        ack: str | None = None,
    ) -> One[PutResult | None]:
        """Compare and swap: store `value` only if `key` still has `version`.

        Return a `PutResult`, or None if it does not.

        Version 0 means that the key must not exist. Unlike `put(if_version=None)`, a version of None raises UsageError.
        `ttl_s` and the other errors are as for `put`.

        >>> seen = kv.put("balance", 100)
        >>> kv.cas("balance", 90, version=seen.version)
        PutResult(version=..., server='server...')
        >>> kv.cas("balance", 80, version=seen.version) is None, kv.get("balance")
        (True, 90)
        """
        checked_version(version)  # reject None, which `put` takes as no condition
        return KeyOperations._put(self, key, value, if_version=version, ttl_s=ttl_s, timeout_s=timeout_s, ack=ack)

    @operation
    def getset(
        self,
        key: Key,
        value: Any,
        default: Any = None,
        *,
        ttl_s: Duration | None = None,
        timeout_s: Duration | None = None,
        ack: str | None = None,
    ) -> One[Any]:
        """Store `value` under `key` and return the previous value, or `default` if the key did not exist.

        `ttl_s` and the errors are as for `put`. If the previous value cannot be decoded, the error is raised although
        the new value has been stored; `error.former()` tries to decode it again.

        >>> kv.getset("shift", "day", "nobody"), kv.getset("shift", "night")
        ('nobody', 'day')
        """
        decode = self._codec.decode

        def finish(reply: OpResult, shard_map: ShardMap) -> Any:
            check_status(reply, key, shard_map)
            try:
                return decode(reply.value, default)
            except ZkvError as error:
                self._on_undecodable_former(error, partial(decode, reply.value))
                raise

        wire_value = self._codec.encode(value)
        return One(
            operations.GETSET,
            checked_key(key),
            finish,
            value=wire_value,
            timeout_s=timeout_s,
            ack=self._ack_level(ack),
            ttl_ms=checked_ttl_ms(ttl_s),
        )

    def _delete(
        self, key: Key, *, if_version: int | None = None, timeout_s: Duration | None = None, ack: str | None = None
    ) -> One[DeleteResult | None]:
        """Delete `key` and return a `DeleteResult`, which is true if the key existed.

        With `if_version`, delete the key only if it has this version, and return None otherwise. `if_version=None` sets
        no condition.

        >>> put = kv.put("note", "milk, bread")
        >>> bool(kv.delete("note")), bool(kv.delete("note"))
        (True, False)
        >>> kv.put("note", "tea").version > put.version
        True
        >>> kv.delete("note", if_version=put.version) is None, kv.get("note")
        (True, 'tea')
        """
        conditional = if_version is not None

        def finish(reply: OpResult, shard_map: ShardMap) -> DeleteResult | None:
            if reply.status and conditional:
                return None
            return DeleteResult(not reply.status, reply.version, shard_map.name_of(reply.source))

        op, operand = operations.DELETE, None
        if conditional:
            op, operand = operations.DELETE_IF_VERSION, checked_version(if_version)
        return One(op, checked_key(key), finish, operand=operand, timeout_s=timeout_s, ack=self._ack_level(ack))

    delete = operation(_delete)

    @operation
    def incr(
        self,
        key: Key,
        by: float = 1,
        *,
        ttl_s: Duration | None = None,
        if_present: bool = False,
        as_integer: bool = False,
        timeout_s: Duration | None = None,
        ack: str | None = None,
    ) -> One[Any]:
        """Atomically add `by` to the number under `key` and return the sum. A missing key counts as 0.

        An existing key keeps its expiry; `ttl_s` applies only if this call creates the key. If `if_present` is true, a
        missing key is not created and None is returned. `as_integer` excludes both, and counts like Redis: in signed
        64-bit ints, also from decimal text or a whole float.

        Raises WrongType if the value is not a number, and TooLarge if the sum does not fit into 64 bits or a finite
        float. `ttl_s` and `if_present` raise Unsupported while any process of the cluster runs zkv 0.1.

        >>> kv.incr("visits"), kv.incr("visits", 10), kv.incr("visits", -1)
        (1, 11, 10)
        >>> kv.incr("logins", ttl_s=60), kv.incr("logins", ttl_s=600), kv.ttl("logins") <= 60
        (1, 2, True)
        >>> kv.incr("logins", if_present=True), kv.incr("no such key", if_present=True)
        (3, None)
        >>> put = kv.put("name", "ada")
        >>> kv.incr("name")
        Traceback (most recent call last):
        zkv.errors.WrongType: cannot increment 'name': its value is not a 64-bit int or a float
        """
        value = self._numbers.encode(by) if type(by) in (int, float) else None
        if type(value) not in (int, float) or not isfinite(by):
            raise UsageError(f"by must be a 64-bit int or a finite float, not {by!r}")
        op = operations.INCR_IF_PRESENT if if_present else operations.INCR
        if ttl_s is not None:
            if if_present:
                raise UsageError("cannot combine ttl_s and if_present: ttl_s applies only to a key that incr creates")
            op = operations.INCR_WITH_TTL
        if as_integer:
            if op != operations.INCR:
                raise UsageError("cannot combine as_integer with ttl_s or if_present")
            op, value = operations.INCR_INTEGER, checked_integer(by)

        def finish(reply: OpResult, shard_map: ShardMap) -> Any:
            if reply.status == wire.WRONG_TYPE:  # includes ints beyond 64 bits, which are opaque to nodes
                raise cannot_increment(key, op)
            check_status(reply, key, shard_map)
            return reply.value

        return One(
            op,
            checked_key(key),
            finish,
            value=value,
            timeout_s=timeout_s,
            ack=self._ack_level(ack),
            ttl_ms=checked_ttl_ms(ttl_s),
        )

    @operation
    def append(
        self, key: Key, piece: str | bytes, *, timeout_s: Duration | None = None, ack: str | None = None
    ) -> One[int]:
        """Append `piece` to the str or bytes under `key` and return the new length. A missing key counts as empty.

        The key keeps its expiry. Raises WrongType if the value and `piece` have different types, and TooLarge if the
        result would exceed the cluster's limit for values.

        >>> kv.append("log", "one "), kv.append("log", "two"), kv.get("log")
        (4, 7, 'one two')
        """
        value = self._codec.encode(checked_piece(piece))

        def finish(reply: OpResult, shard_map: ShardMap) -> int:
            check_status(reply, key, shard_map)
            return int(reply.value)

        return One(
            operations.APPEND, checked_key(key), finish, value=value, timeout_s=timeout_s, ack=self._ack_level(ack)
        )

    @operation
    def touch(
        self, key: Key, ttl_s: Duration, *, timeout_s: Duration | None = None, ack: str | None = None
    ) -> One[PutResult | None]:
        """Set `key` to expire `ttl_s` seconds from now. Return a `PutResult`, or None if the key does not exist.

        The key keeps its value and gets a new version.

        >>> put = kv.put("session", "ada", ttl_s=60)
        >>> kv.touch("session", 600).version > put.version, kv.ttl("session") > 599
        (True, True)
        >>> kv.touch("no such key", 600) is None
        True
        """
        return self._touch(key, checked_ttl_ms(ttl_s, required=True), timeout_s, ack)

    @operation
    def persist(self, key: Key, *, timeout_s: Duration | None = None, ack: str | None = None) -> One[PutResult | None]:
        """Remove the expiry of `key`. Return a `PutResult`, or None if the key does not exist.

        The key keeps its value and gets a new version.

        >>> put = kv.put("session", "ada", ttl_s=60)
        >>> kv.persist("session").version > put.version, kv.ttl("session")
        (True, inf)
        """
        return self._touch(key, 0, timeout_s, ack)

    @operation
    def ttl(self, key: Key, *, timeout_s: Duration | None = None) -> One[float | None]:
        """Return the seconds until `key` expires, `math.inf` if it has no expiry, or None if it does not exist.

        >>> puts = kv.put("session", "ada", ttl_s=60), kv.put("color", "green")
        >>> 59 < kv.ttl("session") <= 60, kv.ttl("color"), kv.ttl("no such key")
        (True, inf, None)
        """

        def finish(reply: OpResult, _: ShardMap) -> float | None:
            return seconds_left(reply.value)

        return One(operations.TTL, checked_key(key), finish, timeout_s=timeout_s)

    # --- helpers ------------------------------------------------------------------------------------------------------

    _numbers: Encoding

    def _touch(self, key: Key, ttl_ms: int, timeout_s: Duration | None, ack: str | None) -> One[PutResult | None]:
        def finish(reply: OpResult, shard_map: ShardMap) -> PutResult | None:
            return _write_result(reply, key, shard_map)

        return One(
            operations.TOUCH, checked_key(key), finish, timeout_s=timeout_s, ack=self._ack_level(ack), ttl_ms=ttl_ms
        )

    def _on_undecodable_former(self, error: ZkvError, decode_again: Callable[[], Any]) -> None:
        """Record in `error` that a write has succeeded, although the previous value cannot be decoded."""
        error.outcome_unknown, error.former = True, decode_again
        error.add_note("The new value was stored. Call error.former() to try decoding the old value again.")

    def _ack_level(self, ack: str | None) -> int:
        return self._ack if ack is None else ack_level(ack)


class Operations(KeyOperations):
    """The operations on a single key, and the batch operations on many keys."""

    manager: str
    namespace: str | None
    timeout_s: float
    _run: Callable[[Any], Any]
    _shared_state: Callable[[], SharedState]
    _clean_up: Callable[[Procedure[None]], object]
    _timeout_ms: Callable[[Duration | None], float]

    @operation
    def mput(
        self,
        items: Mapping[str, Any] | Mapping[bytes, Any] | Mapping[tuple[Any, ...], Any] | Mapping[Key, Any],
        *,
        ttl_s: Duration | None = None,
        return_exceptions: bool = False,
        timeout_s: Duration | None = None,
        ack: str | None = None,
        atomic: bool = False,
    ) -> Plan[list[PutResult]]:
        """Store all `items` and return a list of their `PutResult`s, in the order of `items`.

        The nodes are contacted in parallel. Each write is atomic. The batch as a whole is atomic only if `atomic` is
        true, which makes it a transaction (see `transact`). `ttl_s` applies to every key, as for `put`.

        If some writes fail, the first error is raised. If `return_exceptions` is true, each error is returned in place
        of its result instead, as with `asyncio.gather`. A value that cannot be encoded always raises UsageError, before
        anything is sent.

        >>> kv.mput({"a": 1, "b": 2})
        [PutResult(version=..., server='server...'), PutResult(version=..., server='server...')]
        """
        if not isinstance(items, Mapping):
            raise UsageError(f"items must be a mapping from keys to values, not {type(items).__name__}")
        keys: list[Key] = list(items)
        ttl_ms = checked_ttl_ms(ttl_s)
        if atomic:
            check_atomic_options(ack=ack)
            puts = [KeyOperations._put(self, key, value, ttl_s=ttl_s) for key, value in items.items()]
            return _or_errors(self._finish_all(puts, self._timeout_ms(timeout_s)), len(puts), return_exceptions)

        def finish(call: Call, shard_map: ShardMap) -> list[PutResult]:
            self._raise_first_failure(call, return_exceptions)
            versions, _, statuses, sources = call.columns()
            names = _server_names(sources, shard_map)
            results: list[Any] = list(map(_put_result, repeat(PutResult), zip(versions, names, strict=True)))
            if any(statuses):
                _apply_rejections(results, keys, call, shard_map, return_exceptions)
            return self._insert_failures(call, results)

        return Many(
            operations.PUT,
            checked_keys(keys),
            finish,
            values=self._codec.encode_column(list(items.values())),
            timeout_s=timeout_s,
            ack=self._ack_level(ack),
            ttls=[ttl_ms] * len(keys) if ttl_ms else None,
        )

    @operation
    def mget(
        self,
        keys: Sequence[Key],
        default: Any = None,
        *,
        return_exceptions: bool = False,
        read: str | None = None,
        timeout_s: Duration | None = None,
        atomic: bool = False,
    ) -> Plan[list[Any]]:
        """Return a list of the values of `keys`, in the same order, with `default` for each key that does not exist.

        The nodes are contacted in parallel. If `atomic` is true, the values are those of one moment, as in a
        transaction. Errors and `return_exceptions` are as for `mput`.

        >>> puts = kv.mput({"a": 1, "b": 2})
        >>> kv.mget(["a", "b", "no such key"])
        [1, 2, None]
        """
        codec, checked = self._codec, checked_keys(keys)

        def decoded(values: Sequence[Any]) -> list[Any]:
            return _decode_each(values, default, codec) if return_exceptions else codec.decode_column(values, default)

        def finish(call: Call, _: ShardMap) -> list[Any]:
            self._raise_first_failure(call, return_exceptions)
            return self._insert_failures(call, decoded(call.columns()[1]))

        def read_together(limit_ms: float) -> Generator[Step, Any, list[Any]]:
            return decoded((yield from read_atomically(self, checked, limit_ms)))

        if atomic:
            check_atomic_options(read=read)
            return _or_errors(read_together(self._timeout_ms(timeout_s)), len(checked), return_exceptions)
        return Many(self._read if read is None else read_op(read), checked, finish, timeout_s=timeout_s)

    @operation
    def mdelete(
        self,
        keys: Sequence[Key],
        *,
        return_exceptions: bool = False,
        timeout_s: Duration | None = None,
        ack: str | None = None,
    ) -> Many[list[DeleteResult]]:
        """Delete all `keys` and return a list of their `DeleteResult`s, in the same order.

        The nodes are contacted in parallel. Errors and `return_exceptions` are as for `mput`.

        >>> puts = kv.mput({"a": 1, "b": 2})
        >>> [result.existed for result in kv.mdelete(["a", "b", "no such key"])]
        [True, True, False]
        """

        def finish(call: Call, shard_map: ShardMap) -> list[DeleteResult]:
            self._raise_first_failure(call, return_exceptions)
            versions, _, statuses, sources = call.columns()
            rows = zip(statuses, versions, _server_names(sources, shard_map), strict=True)
            results = [DeleteResult(not status, version, name) for status, version, name in rows]
            return self._insert_failures(call, results)

        return Many(operations.DELETE, checked_keys(keys), finish, timeout_s=timeout_s, ack=self._ack_level(ack))

    @operation
    def locate(self, key: Key, *, timeout_s: Duration | None = None) -> Generator[Step, Any, str]:
        """Return the name of the primary of `key`, according to the newest shard map that this client has.

        Just after a takeover this may still be the previous primary. `entry(key).server` names the node that actually
        replied.

        >>> kv.locate("color") == kv.put("color", "green").server
        True
        """
        checked = checked_key(key)

        def steps() -> Generator[Step, Any, str]:
            shard_map: ShardMap = yield FetchMap(timeout_s)
            shard = shard_of(stored_key(self.namespace, checked), len(shard_map.shards))
            return shard_map.name_of(shard_map.shards[shard].primary)

        return steps()

    # --- helpers ------------------------------------------------------------------------------------------------------

    def _finish_all(self, plans: Sequence[One[Any]], limit_ms: float) -> Generator[Step, Any, list[Any]]:
        """Execute `plans` as one transaction and return their results."""
        _, replies, shard_map = yield from execute_atomically(self, plans, limit_ms)
        return [plan.finish(reply, shard_map) for plan, reply in zip(plans, replies, strict=True)]

    def _raise_first_failure(self, call: Call, return_exceptions: bool) -> None:
        """Raise the call's first error unless `return_exceptions` is true. Call this before decoding any reply."""
        if call.failures and not return_exceptions:
            raise call_error(call, self.manager)

    def _insert_failures(self, call: Call, results: list[Any]) -> list[Any]:
        """Replace the result of each failed operation by its exception, and return `results`."""
        for index, failure in call.failures.items():
            results[index] = error_of(failure, self.manager)
        return results


_put_result: Final = tuple.__new__


def _or_errors(
    steps: Generator[Step, Any, list[Any]], count: int, return_exceptions: bool
) -> Generator[Step, Any, list[Any]]:
    """Run an atomic batch. With `return_exceptions`, its error takes the place of each of its `count` results."""
    try:
        return (yield from steps)
    except ZkvError as error:
        if not return_exceptions:
            raise
        return [error] * count


def _decode_each(values: Sequence[Any], default: Any, codec: Encoding) -> list[Any]:
    """Decode `values`, with the exception in place of each value that cannot be decoded."""
    try:
        return list(codec.decode_column(values, default))
    except ZkvError:
        return [_decode_or_error(value, default, codec) for value in values]


def _decode_or_error(value: Any, default: Any, codec: Encoding) -> Any:
    try:
        return codec.decode(value, default)
    except ZkvError as error:
        return error


def _write_result(reply: OpResult, key: Key, shard_map: ShardMap) -> PutResult | None:
    """Return the result of a write, or None if its condition did not hold."""
    if reply.status:
        check_status(reply, key, shard_map)
        return None
    return wire.new_tuple(PutResult, (reply.version, shard_map.name_of(reply.source)))


def _apply_rejections(
    results: list[Any], keys: Sequence[Key], call: Call, shard_map: ShardMap, return_exceptions: bool
) -> None:
    """Replace the result of each rejected write (too large, out of memory) by its exception, or raise the first one."""
    _, values, statuses, sources = call.columns()
    rejected = [index for index, status in enumerate(statuses) if status]
    for index in rejected:
        error = rejection_of(statuses[index], values[index], sources[index], keys[index], shard_map)
        assert error is not None
        if not return_exceptions:
            if len(rejected) < len(results):
                # The exception stands for the whole call, whose other writes may have taken effect.
                error.outcome_unknown = True
                error.add_note(f"{len(rejected)} of {len(results)} operations were rejected")
            raise error
        results[index] = error


class _Names(dict[int, str]):
    """Boot id -> name. Each name is looked up in the shard map when it is first needed."""

    def __init__(self, shard_map: ShardMap) -> None:
        self._shard_map = shard_map

    def __missing__(self, boot: int) -> str:
        return self.setdefault(boot, self._shard_map.name_of(boot) if boot else "")


def _server_names(sources: Sequence[int], shard_map: ShardMap) -> Sequence[str]:
    """Return the name of the node that replied to each operation, or "" for an operation that failed."""
    return picker(sources)(_Names(shard_map))


__all__ = ["KeyOperations", "Operation", "Operations"]
