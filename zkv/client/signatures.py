"""The overloads of the operations whose result type depends on their arguments. Only type checkers import this module.

A decorator cannot change the result types of an overloaded function. Each private class here therefore lists the
overloads of one operation with variables for their results, and the alias after it fills these in for each front end.
The alias is the type of a decorator, and is applied with `@cast("signatures.Incr", operation)`. For an operation
of a generic class it is a protocol instead, which takes the types of fields and values from the plan function.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Generic, Literal, Never, Protocol, TypedDict, TypeVar, Unpack, overload

from zkv.client.plans import Awaiting, Blocking, Handle, Operation, Plan, Queueing
from zkv.client.results import AckLevel, DeleteResult, Key, PutResult
from zkv.core.durations import Duration
from zkv.core.keys import TupleKey
from zkv.errors import ZkvError

E = TypeVar("E")
T = TypeVar("T")
Field = TypeVar("Field", contravariant=True)
Value = TypeVar("Value", contravariant=True)
R1 = TypeVar("R1", covariant=True)
R2 = TypeVar("R2", covariant=True)
R3 = TypeVar("R3", covariant=True)
R4 = TypeVar("R4", covariant=True)
Async = Coroutine[Any, Any, T]


class OverloadedOperation(Generic[R1, R2, R3]):
    """An operation with the types of its method in a blocking, an asyncio and a queueing front end."""

    @overload
    def __get__(self, front_end: None, owner: Any) -> Operation[..., Any]: ...
    @overload
    def __get__(self, front_end: Blocking, owner: Any) -> R1: ...
    @overload
    def __get__(self, front_end: Awaiting, owner: Any) -> R2: ...
    @overload
    def __get__(self, front_end: Queueing, owner: Any) -> R3: ...
    def __get__(self, front_end: Any, owner: Any) -> Any: ...


Overloaded = Callable[[Callable[..., Any]], OverloadedOperation[R1, R2, R3]]


class FunctionWithDefault(Protocol[Value, R1]):
    """A function such as `lambda tx, key=key: …`, which mypy does not accept as a `Callable` of one argument."""

    def __call__(self, argument: Value, bound: Any = ..., /) -> R1: ...


class _Write(TypedDict, total=False):
    timeout_s: Duration | None
    ack: AckLevel | None


class _Store(_Write, total=False):
    ttl_s: Duration | None


# --- keys -------------------------------------------------------------------------------------------------------------


class _Put(Protocol[R1, R2]):
    @overload
    def __call__(self, key: Key, value: Any, *, keep_ttl: bool = ..., **options: Unpack[_Store]) -> R1: ...
    @overload
    def __call__(
        self,
        key: Key,
        value: Any,
        *,
        if_absent: bool = ...,
        if_present: bool = ...,
        if_version: int | None = ...,
        keep_ttl: bool = ...,
        **options: Unpack[_Store],
    ) -> R2: ...


Put = Overloaded[
    _Put[PutResult, PutResult | None],
    _Put[Async[PutResult], Async[PutResult | None]],
    _Put[Handle[PutResult], Handle[PutResult | None]],
]


class _Delete(Protocol[R1, R2]):
    @overload
    def __call__(self, key: Key, *, if_version: None = ..., **options: Unpack[_Write]) -> R1: ...
    @overload
    def __call__(self, key: Key, *, if_version: int | None, **options: Unpack[_Write]) -> R2: ...


Delete = Overloaded[
    _Delete[DeleteResult, DeleteResult | None],
    _Delete[Async[DeleteResult], Async[DeleteResult | None]],
    _Delete[Handle[DeleteResult], Handle[DeleteResult | None]],
]


class _Increment(_Store, total=False):
    as_integer: bool


class _Incr(Protocol[R1, R2, R3, R4]):
    @overload
    def __call__(
        self, key: Key, by: int = ..., *, if_present: Literal[False] = ..., **options: Unpack[_Increment]
    ) -> R1: ...
    @overload
    def __call__(
        self, key: Key, by: float, *, if_present: Literal[False] = ..., **options: Unpack[_Increment]
    ) -> R2: ...
    @overload
    def __call__(self, key: Key, by: int = ..., *, if_present: bool, **options: Unpack[_Increment]) -> R3: ...
    @overload
    def __call__(self, key: Key, by: float, *, if_present: bool, **options: Unpack[_Increment]) -> R4: ...


Incr = Overloaded[
    _Incr[int, float, int | None, float | None],
    _Incr[Async[int], Async[float], Async[int | None], Async[float | None]],
    _Incr[Handle[int], Handle[float], Handle[int | None], Handle[float | None]],
]


class _Update(Protocol):
    def __call__(self, key: Key, function: Callable[[Any], T], default: Any = ..., **options: Unpack[_Store]) -> T: ...


class _AsyncUpdate(Protocol):
    def __call__(
        self, key: Key, function: Callable[[Any], T], default: Any = ..., **options: Unpack[_Store]
    ) -> Async[T]: ...


Update = Overloaded[_Update, _AsyncUpdate, Never]
_Items = Mapping[str, Any] | Mapping[bytes, Any] | Mapping[tuple[Any, ...], Any] | Mapping[Key, Any]


class _Mput(Protocol[R1, R2]):
    @overload
    def __call__(
        self, items: _Items, *, return_exceptions: Literal[False] = ..., atomic: bool = ..., **options: Unpack[_Store]
    ) -> R1: ...
    @overload
    def __call__(
        self, items: _Items, *, return_exceptions: bool, atomic: bool = ..., **options: Unpack[_Store]
    ) -> R2: ...


Mput = Overloaded[
    _Mput[list[PutResult], list[PutResult | ZkvError]],
    _Mput[Async[list[PutResult]], Async[list[PutResult | ZkvError]]],
    Never,
]


class _Mdelete(Protocol[R1, R2]):
    @overload
    def __call__(
        self, keys: Sequence[Key], *, return_exceptions: Literal[False] = ..., **options: Unpack[_Write]
    ) -> R1: ...
    @overload
    def __call__(self, keys: Sequence[Key], *, return_exceptions: bool, **options: Unpack[_Write]) -> R2: ...


Mdelete = Overloaded[
    _Mdelete[list[DeleteResult], list[DeleteResult | ZkvError]],
    _Mdelete[Async[list[DeleteResult]], Async[list[DeleteResult | ZkvError]]],
    Never,
]


class _Keys(Protocol[R1, R2, R3]):
    @overload
    def __call__(self, prefix: str = ..., *, timeout_s: Duration | None = ...) -> R1: ...
    @overload
    def __call__(self, prefix: bytes, *, timeout_s: Duration | None = ...) -> R2: ...
    @overload
    def __call__(self, prefix: TupleKey, *, timeout_s: Duration | None = ...) -> R3: ...


Keys = Overloaded[
    _Keys[list[str], list[bytes], list[tuple[Any, ...]]],
    _Keys[Async[list[str]], Async[list[bytes]], Async[list[tuple[Any, ...]]]],
    Never,
]


class _KeysPage(Protocol[R1, R2]):
    @overload
    def __call__(
        self, prefix: str = ..., cursor: int = ..., limit: int = ..., *, timeout_s: Duration | None = ...
    ) -> R1: ...
    @overload
    def __call__(
        self, prefix: bytes, cursor: int = ..., limit: int = ..., *, timeout_s: Duration | None = ...
    ) -> R2: ...


_Page = tuple[list[T], int]
KeysPage = Overloaded[_KeysPage[_Page[str], _Page[bytes]], _KeysPage[Async[_Page[str]], Async[_Page[bytes]]], Never]


# --- watches and followers --------------------------------------------------------------------------------------------


class _Poll(Protocol[R1, R2]):
    @overload
    def __call__(self, timeout_s: None = ...) -> R1: ...
    @overload
    def __call__(self, timeout_s: Duration | None) -> R2: ...


class Poll(Protocol):
    def __call__(
        self, plan: Callable[..., Plan[T | None]], /
    ) -> OverloadedOperation[_Poll[T, T | None], _Poll[Async[T], Async[T | None]], Never]: ...


# --- collections ------------------------------------------------------------------------------------------------------


class _HashGet(Generic[Field, T, R1, R2, R3]):
    # Only the value type `Any` matches `Never`. The result for such a hash is `Any`, and needs no check for None.
    @overload
    def __call__(self: _HashGet[Field, Never, R1, R2, R3], field: Field, default: Any = ...) -> R1: ...
    @overload
    def __call__(self, field: Field, default: None = ...) -> R2: ...
    @overload
    def __call__(self, field: Field, default: T) -> R1: ...
    @overload
    def __call__(self, field: Field, default: object) -> R3: ...
    def __call__(self, field: Any, default: Any = None) -> Any: ...


class HashGet(Protocol):
    def __call__(
        self, plan: Callable[[Any, E, Any], Plan[T | None]], /
    ) -> OverloadedOperation[
        _HashGet[E, T, T, T | None, T | Any],
        _HashGet[E, T, Async[T], Async[T | None], Async[T | Any]],
        _HashGet[E, T, Handle[T], Handle[T | None], Handle[T | Any]],
    ]: ...


class _HashPop(Protocol[Field, Value, R1, R2, R3]):
    @overload
    def __call__(self, field: Field, default: Value = ...) -> R1: ...
    @overload
    def __call__(self, field: Field, default: None) -> R2: ...
    @overload
    def __call__(self, field: Field, default: object) -> R3: ...


class HashPop(Protocol):
    def __call__(
        self, plan: Callable[[Any, E, Any], Plan[T]], /
    ) -> OverloadedOperation[
        _HashPop[E, T, T, T | None, T | Any],
        _HashPop[E, T, Async[T], Async[T | None], Async[T | Any]],
        _HashPop[E, T, Handle[T], Handle[T | None], Handle[T | Any]],
    ]: ...


class _HashIncr(Protocol[Field, R1, R2]):
    @overload
    def __call__(self, field: Field, by: int = ..., *, as_integer: bool = ...) -> R1: ...
    @overload
    def __call__(self, field: Field, by: float, *, as_integer: bool = ...) -> R2: ...


class HashIncr(Protocol):
    def __call__(
        self, plan: Callable[[Any, E], object], /
    ) -> OverloadedOperation[
        _HashIncr[E, int, float], _HashIncr[E, Async[int], Async[float]], _HashIncr[E, Handle[int], Handle[float]]
    ]: ...


class _DequeGet(Protocol[R1, R2]):
    @overload
    def __call__(self, index: int) -> R1: ...
    @overload
    def __call__(self, index: slice) -> R2: ...


class DequeGet(Protocol):
    def __call__(
        self, plan: Callable[..., Plan[T | list[T]]], /
    ) -> OverloadedOperation[
        _DequeGet[T, list[T]], _DequeGet[Async[T], Async[list[T]]], _DequeGet[Handle[T], Handle[list[T]]]
    ]: ...
