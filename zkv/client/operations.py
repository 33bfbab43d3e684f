"""All operations on keys, each written once. `zkv.client.plans` says how faces run them.

Keys are str or bytes (distinct, as in a dict); `zkv.values` describes the values, which come back as the type they were
put. Every operation is linearizable, and every write takes effect at most once, however often it is retried.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from functools import partial
from itertools import repeat
from math import inf, isfinite
from typing import TYPE_CHECKING, Any, Final

from zkv.client.arguments import (
    ack_level,
    checked_key,
    checked_keys,
    checked_ttl_ms,
    checked_version,
    put_condition,
    read_op,
)
from zkv.client.namespaces import stored_key
from zkv.client.plans import FetchMap, Many, One, Operation, Step, operation
from zkv.client.results import DeleteResult, Entry, Key, PutResult
from zkv.client.translate import check_status, error_of, rejection_of
from zkv.core import operations
from zkv.core.client.calls import Call, OpResult
from zkv.core.durations import Duration
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap, shard_of
from zkv.errors import UsageError, WrongType, ZkvError
from zkv.values import Encoding, plain


class _MisnamedMethod:
    """A method that other stores have and zkv calls differently. Looking it up raises an AttributeError with advice.

    Unlike `__getattr__`, a descriptor does not slow down the lookup of other attributes.

    >>> kv.set("color", "green")
    Traceback (most recent call last):
    AttributeError: 'Client' object has no attribute 'set': use put(key, value, ttl_s=…)
    """

    def __init__(self, advice: str) -> None:
        self._advice = advice

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> _MisnamedMethod:
        if instance is None:
            return self  # tools look up every name that dir() lists for a class
        # With name=None, Python does not add its own suggestion ("Did you mean: 'get'?").
        raise AttributeError(
            f"{owner.__name__!r} object has no attribute {self._name!r}: use {self._advice}", name=None
        )


class _MethodHints:
    """Points users of other stores to the methods of zkv."""

    if not TYPE_CHECKING:
        set = _MisnamedMethod("put(key, value, ttl_s=…)")
        expire = _MisnamedMethod("touch(key, ttl_s)")

    def __dir__(self) -> list[str]:
        names = super().__dir__()
        return [name for name in names if not isinstance(getattr(type(self), name, None), _MisnamedMethod)]


class KeyOperations(_MethodHints):
    """Operations on one key, of clients and pipelines."""

    _codec: Encoding
    _read: int
    _ack: int
    manager: str

    @operation
    def get(
        self, key: Key, default: Any = None, *, read: str | None = None, timeout_s: Duration | None = None
    ) -> One[Any]:
        """The value under `key`, or `default` where there is none.

        >>> kv.put("color", "green")
        PutResult(version=..., server='server...')
        >>> kv.get("color"), kv.get("no such key"), kv.get("no such key", "blue")
        ('green', None, 'blue')
        """
        decode = self._codec.decode

        def finish(answer: OpResult, _: ShardMap) -> Any:
            return decode(answer.value, default)

        return One(self._read if read is None else read_op(read), checked_key(key), finish, timeout_s=timeout_s)

    @operation
    def entry(self, key: Key, *, read: str | None = None, timeout_s: Duration | None = None) -> One[Entry | None]:
        """The value under `key` with its version and the server that answered; None where there is none.

        >>> put = kv.put("color", "green")
        >>> kv.entry("color")
        Entry(key='color', value='green', version=..., server='server...')
        >>> kv.entry("color").version == put.version, kv.entry("no such key")
        (True, None)
        """
        decode = self._codec.decode

        def finish(answer: OpResult, shard_map: ShardMap) -> Entry | None:
            if answer.value is None:
                return None
            return Entry(key, decode(answer.value), answer.version, shard_map.name_of(answer.source))

        return One(self._read if read is None else read_op(read), checked_key(key), finish, timeout_s=timeout_s)

    @operation
    def exists(self, key: Key, *, timeout_s: Duration | None = None) -> One[bool]:
        """Whether there is a value under `key`, without fetching it.

        >>> put = kv.put("color", None)
        >>> kv.exists("color"), kv.exists("no such key")
        (True, False)
        """

        def finish(answer: OpResult, _: ShardMap) -> bool:
            return bool(answer.value)

        return One(operations.EXISTS, checked_key(key), finish, timeout_s=timeout_s)

    def _put(
        self,
        key: Key,
        value: Any,
        *,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = None,
        ttl_s: Duration | None = None,
        timeout_s: Duration | None = None,
        ack: str | None = None,
    ) -> One[PutResult | None]:
        """Store `value` under `key`; returns once every in-sync replica has it (see `ack` of the class).

        At most one condition: `if_absent`, the key must not exist; `if_present`, it must exist; `if_version`, it must
        have this version (0: it must not exist; None is no condition, but `cas` refuses it). If the condition does not
        hold, nothing is written and None is returned. `ttl_s`: seconds until the key expires; without it the key stays
        for ever, even if it had an expiry.

        Raises UsageError for a value that cannot be stored; nothing was sent then. Raises TooLarge if the value exceeds
        the cluster's limit, 16 MiB by default, and OutOfMemory if the key's primary has no room for it.

        >>> kv.put("owner", "ada", if_absent=True)
        PutResult(version=..., server='server...')
        >>> kv.put("owner", "bob", if_absent=True) is None, kv.get("owner")
        (True, 'ada')
        >>> kv.put("owner", object())
        Traceback (most recent call last):
        zkv.errors.UsageError: a value of type object cannot be stored; ...
        >>> kv.put("session", "ada", ttl_s=60).version == kv.entry("session").version, 59 < kv.ttl("session") <= 60
        (True, True)
        """
        op, operand = put_condition(if_absent, if_present, if_version)

        def finish(answer: OpResult, shard_map: ShardMap) -> PutResult | None:
            return _write_result(answer, key, shard_map)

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
        """Compare and set: store `value` if the key still has `version` (0: if it does not exist), else return None.

        `ttl_s`: as with `put`.

        >>> seen = kv.put("balance", 100)
        >>> kv.cas("balance", 90, version=seen.version)
        PutResult(version=..., server='server...')
        >>> kv.cas("balance", 80, version=seen.version) is None, kv.get("balance")
        (True, 90)
        """
        checked_version(version)  # None would mean no condition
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
        """Store `value` under `key`; returns the former value, `default` where there was none. `ttl_s`: as with `put`.

        >>> kv.getset("shift", "day", "nobody"), kv.getset("shift", "night")
        ('nobody', 'day')
        """
        decode = self._codec.decode

        def finish(answer: OpResult, shard_map: ShardMap) -> Any:
            check_status(answer, key, shard_map)
            try:
                return decode(answer.value, default)
            except ZkvError as error:  # the write was done, but its former value cannot be read
                error.outcome_unknown = True
                error.former = partial(decode, answer.value)
                error.add_note("The new value was stored; error.former() is the old one, once it can be read.")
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
        """Remove `key`; the result is true if it existed.

        With `if_version`: only if the key has this version; otherwise the result is None. (`if_version=None` is no
        condition.)

        >>> put = kv.put("note", "milk, bread")
        >>> bool(kv.delete("note")), bool(kv.delete("note"))
        (True, False)
        >>> kv.put("note", "tea").version > put.version
        True
        >>> kv.delete("note", if_version=put.version) is None, kv.get("note")
        (True, 'tea')
        """
        conditional = if_version is not None

        def finish(answer: OpResult, shard_map: ShardMap) -> DeleteResult | None:
            if answer.status and conditional:
                return None
            return DeleteResult(not answer.status, answer.version, shard_map.name_of(answer.source))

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
        timeout_s: Duration | None = None,
        ack: str | None = None,
    ) -> One[Any]:
        """Add `by` to the number under `key`; returns the sum. A missing key counts from 0.

        An existing key keeps its expiry. `ttl_s` is the time to live of the key if this call creates it. With
        `if_present` a missing key is not created, and the result is None. Each form is one atomic operation.

        Raises WrongType if the value is no number, and TooLarge if the sum does not fit into 64 bits or a finite float.
        `ttl_s` and `if_present` raise Unsupported while the cluster has a process of zkv 0.1.

        >>> kv.incr("visits"), kv.incr("visits", 10), kv.incr("visits", -1)
        (1, 11, 10)
        >>> kv.incr("logins", ttl_s=60), kv.incr("logins", ttl_s=600), kv.ttl("logins") <= 60
        (1, 2, True)
        >>> kv.incr("logins", if_present=True), kv.incr("no such key", if_present=True)
        (3, None)
        >>> put = kv.put("name", "ada")
        >>> kv.incr("name")
        Traceback (most recent call last):
        zkv.errors.WrongType: the value under 'name' is no number that incr can add to: an int of 64 bits, or a float
        """
        value = self._numbers.encode(by) if type(by) in (int, float) else None
        if type(value) not in (int, float) or not isfinite(by):
            raise UsageError(f"by is {by!r}: it must be an int of 64 bits or a finite float")
        op = operations.INCR_IF_PRESENT if if_present else operations.INCR
        if ttl_s is not None:
            if if_present:
                raise UsageError("choose one of ttl_s and if_present: ttl_s applies only to a key that incr creates")
            op = operations.INCR_WITH_TTL

        def finish(answer: OpResult, shard_map: ShardMap) -> Any:
            if answer.status == wire.WRONG_TYPE:  # an int beyond 64 bits is stored, too, and nodes cannot read it
                what = "no number that incr can add to: an int of 64 bits, or a float"
                raise WrongType(f"the value under {key!r} is {what}")
            check_status(answer, key, shard_map)
            return answer.value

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
        """Append `piece` to the str or bytes under `key`; returns the new length. A missing key counts as empty.

        The key's expiry stays as it is. Raises WrongType if the value is of another type than the piece, TooLarge if it
        would exceed the limit of a value.

        >>> kv.append("log", "one "), kv.append("log", "two"), kv.get("log")
        (4, 7, 'one two')
        """
        if not isinstance(piece, str | bytes):
            raise UsageError(f"a piece must be str or bytes, not {type(piece).__name__}")

        def finish(answer: OpResult, shard_map: ShardMap) -> int:
            check_status(answer, key, shard_map)
            return int(answer.value)

        value = self._codec.encode(plain(piece))
        return One(
            operations.APPEND, checked_key(key), finish, value=value, timeout_s=timeout_s, ack=self._ack_level(ack)
        )

    @operation
    def touch(
        self, key: Key, ttl_s: Duration, *, timeout_s: Duration | None = None, ack: str | None = None
    ) -> One[PutResult | None]:
        """Let `key` expire in `ttl_s` seconds from now, and keep its value; None if there is no such key.

        This counts as a change: the key gets a new version.

        >>> put = kv.put("session", "ada", ttl_s=60)
        >>> kv.touch("session", 600).version > put.version, kv.ttl("session") > 599
        (True, True)
        >>> kv.touch("no such key", 600) is None
        True
        """
        return self._touch(key, checked_ttl_ms(ttl_s, required=True), timeout_s, ack)

    @operation
    def persist(self, key: Key, *, timeout_s: Duration | None = None, ack: str | None = None) -> One[PutResult | None]:
        """Remove the expiry of `key`, and keep its value; None if there is no such key. This counts as a change.

        >>> put = kv.put("session", "ada", ttl_s=60)
        >>> kv.persist("session").version > put.version, kv.ttl("session")
        (True, inf)
        """
        return self._touch(key, 0, timeout_s, ack)

    @operation
    def ttl(self, key: Key, *, timeout_s: Duration | None = None) -> One[float | None]:
        """Seconds until `key` expires; `math.inf` if it never does, None where there is no such key.

        >>> puts = kv.put("session", "ada", ttl_s=60), kv.put("color", "green")
        >>> 59 < kv.ttl("session") <= 60, kv.ttl("color"), kv.ttl("no such key")
        (True, inf, None)
        """

        def finish(answer: OpResult, _: ShardMap) -> float | None:
            left_ms = answer.value
            return None if left_ms is None else inf if left_ms < 0 else left_ms / 1000

        return One(operations.TTL, checked_key(key), finish, timeout_s=timeout_s)

    # --- inside ----------------------------------------------------------------------------------------------------

    _numbers: Encoding

    def _touch(self, key: Key, ttl_ms: int, timeout_s: Duration | None, ack: str | None) -> One[PutResult | None]:
        def finish(answer: OpResult, shard_map: ShardMap) -> PutResult | None:
            return _write_result(answer, key, shard_map)

        return One(
            operations.TOUCH, checked_key(key), finish, timeout_s=timeout_s, ack=self._ack_level(ack), ttl_ms=ttl_ms
        )

    def _ack_level(self, ack: str | None) -> int:
        return self._ack if ack is None else ack_level(ack)


class Operations(KeyOperations):
    """Operations on keys, one or many."""

    namespace: str | None

    @operation
    def mput(
        self,
        items: Mapping[str, Any] | Mapping[bytes, Any] | Mapping[Key, Any],
        *,
        ttl_s: Duration | None = None,
        return_exceptions: bool = False,
        timeout_s: Duration | None = None,
        ack: str | None = None,
    ) -> Many[list[PutResult]]:
        """Store many values, all nodes in parallel; results in the order of `items`. Each key is atomic by itself.

        `ttl_s`: as with `put`, for all of them.

        If some operations fail, the first error is raised. With `return_exceptions` each error is returned in the place
        of its result, as with asyncio.gather. A value that cannot be stored is raised in any case, and nothing is sent.

        >>> kv.mput({"a": 1, "b": 2})
        [PutResult(version=..., server='server...'), PutResult(version=..., server='server...')]
        """
        if not isinstance(items, Mapping):
            raise UsageError(f"items are a mapping from keys to values, not {type(items).__name__}")
        keys: list[Key] = list(items)
        ttl_ms = checked_ttl_ms(ttl_s)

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
    ) -> Many[list[Any]]:
        """The values under `keys`, in their order, `default` where there is none; all nodes in parallel.

        `return_exceptions`: as in `mput`.

        >>> puts = kv.mput({"a": 1, "b": 2})
        >>> kv.mget(["a", "b", "no such key"])
        [1, 2, None]
        """
        codec, decode_column = self._codec, self._codec.decode_column

        def finish(call: Call, _: ShardMap) -> list[Any]:
            self._raise_first_failure(call, return_exceptions)
            values = call.columns()[1]
            decoded = _decode_each(values, default, codec) if return_exceptions else decode_column(values, default)
            return self._insert_failures(call, decoded)

        return Many(self._read if read is None else read_op(read), checked_keys(keys), finish, timeout_s=timeout_s)

    @operation
    def mdelete(
        self,
        keys: Sequence[Key],
        *,
        return_exceptions: bool = False,
        timeout_s: Duration | None = None,
        ack: str | None = None,
    ) -> Many[list[DeleteResult]]:
        """Remove many keys, all nodes in parallel; results in their order. `return_exceptions`: as in `mput`.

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
        """Name of the key's primary, by the newest shard map that this client knows.

        Right after a takeover this may still be the former one; `entry(key).server` is the node that answered.

        >>> kv.locate("color") == kv.put("color", "green").server
        True
        """
        key = checked_key(key)

        def steps() -> Generator[Step, Any, str]:
            shard_map: ShardMap = yield FetchMap(timeout_s)
            shard = shard_of(stored_key(self.namespace, key), len(shard_map.shards))
            return shard_map.name_of(shard_map.shards[shard].primary)

        return steps()

    # --- inside ----------------------------------------------------------------------------------------------------

    def _raise_first_failure(self, call: Call, return_exceptions: bool) -> None:
        """Raise the first error, unless errors are to be returned. Called before any answer is decoded."""
        if call.failures and not return_exceptions:
            raise call_error(call, self.manager)

    def _insert_failures(self, call: Call, results: list[Any]) -> list[Any]:
        """Put the errors into their places in `results`."""
        for index, failure in call.failures.items():
            results[index] = error_of(failure, self.manager)
        return results


_put_result: Final = tuple.__new__


def call_error(call: Call, manager: str) -> ZkvError:
    """Return the error for a call of which some operations failed."""
    failure = call.failure
    assert failure is not None
    error = error_of(failure, manager)
    if 1 < call.count != len(call.failures):
        error.add_note(f"{len(call.failures)} of {call.count} operations failed; the others were done")
    return error


def _decode_each(values: Sequence[Any], default: Any, codec: Encoding) -> list[Any]:
    """Decode the values. One that cannot be decoded is replaced by its error."""
    try:
        return list(codec.decode_column(values, default))
    except ZkvError:
        return [_decode_or_error(value, default, codec) for value in values]


def _decode_or_error(value: Any, default: Any, codec: Encoding) -> Any:
    try:
        return codec.decode(value, default)
    except ZkvError as error:
        return error


def _write_result(answer: OpResult, key: Key, shard_map: ShardMap) -> PutResult | None:
    """Return the result of a write; None if its condition did not hold."""
    if answer.status:
        check_status(answer, key, shard_map)
        return None
    return wire.new_tuple(PutResult, (answer.version, shard_map.name_of(answer.source)))


def _apply_rejections(
    results: list[Any], keys: Sequence[Key], call: Call, shard_map: ShardMap, return_exceptions: bool
) -> None:
    """Replace the result of each refused write (too large, no memory) by its error, or raise the first."""
    _, values, statuses, sources = call.columns()
    rejected = [index for index, status in enumerate(statuses) if status]
    for index in rejected:
        error = rejection_of(statuses[index], values[index], sources[index], keys[index], shard_map)
        assert error is not None
        if not return_exceptions:
            if len(rejected) < len(results):
                # The error is that of the whole call, of which other operations may have been done.
                error.outcome_unknown = True
                error.add_note(f"{len(rejected)} of {len(results)} operations were refused")
            raise error
        results[index] = error


def _server_names(sources: Sequence[int], shard_map: ShardMap) -> Any:
    """Return the name of the node that answered each operation; "" for failed ones."""
    names = {boot: shard_map.name_of(boot) if boot else "" for boot in set(sources)}
    return repeat(names[sources[0]], len(sources)) if len(names) == 1 else map(names.__getitem__, sources)


__all__ = ["KeyOperations", "Operation", "Operations", "call_error"]
