"""Plans: what an operation asks of the cluster, and how its result is made from the answer.

Each operation is written once, as a function that only returns a plan. A *face* runs plans: `Client` in the calling
thread, `AsyncClient` in an asyncio loop, a pipeline by queueing them until it sends them all. So nothing has to be
written twice and kept in step (the sans-I/O way, one layer up). Each face has every operation with the same arguments,
documentation and errors, and type checkers know what it returns there.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Sequence
from functools import wraps
from types import FunctionType
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar, cast, overload

from zkv.core.durations import Duration
from zkv.core.protocol import wire
from zkv.errors import UsageError, ZkvError

if TYPE_CHECKING:
    from zkv.core.client.calls import Call, OpResult
    from zkv.core.shardmap import ShardMap

P = ParamSpec("P")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Handle(Generic[T]):
    """The result of a queued operation, once the pipeline has been sent.

    >>> p = kv.pipeline()
    >>> visits = p.incr("visits")
    >>> visits
    <Handle: not sent>
    >>> p.execute()
    [1]
    >>> visits
    <Handle: 1>
    """

    __slots__ = ("_error", "_result", "_sent")

    def __init__(self) -> None:
        self._sent = False
        self._result: Any = None
        self._error: ZkvError | None = None

    def result(self) -> T:
        """Return the operation's result, or raise its error. Raises UsageError before the pipeline was sent.

        >>> with kv.pipeline() as p:
        ...     visits = p.incr("visits")
        >>> visits.result()
        1
        """
        if not self._sent:
            raise UsageError("the pipeline has not been sent: results are there after its `with` block, or execute()")
        if self._error is not None:
            raise self._error
        return cast(T, self._result)

    def __repr__(self) -> str:
        if not self._sent:
            return "<Handle: not sent>"
        return f"<Handle: {self._error!r}>" if self._error is not None else f"<Handle: {self._result!r}>"


class One(Generic[T_co]):
    """One operation on one key."""

    __slots__ = ("ack", "finish", "key", "op", "operand", "timeout_s", "ttl_ms", "value")

    def __init__(
        self,
        op: int,
        key: str | bytes,
        finish: Callable[[OpResult, ShardMap], T_co],
        *,
        value: Any = None,
        operand: int | None = None,
        timeout_s: Duration | None = None,
        ack: int = wire.ACK_DEFAULT,
        ttl_ms: int = 0,
    ) -> None:
        self.op = op
        self.key = key
        self.finish = finish
        """Makes the result from the answer."""
        self.value = value
        """Encoded."""
        self.operand = operand
        self.timeout_s = timeout_s
        self.ack = ack
        self.ttl_ms = ttl_ms
        """0: for ever."""


class Many(Generic[T_co]):
    """Several operations in one call."""

    __slots__ = ("ack", "finish", "keys", "op", "operands", "shards", "stored", "timeout_s", "ttls", "values")

    def __init__(
        self,
        op: int | bytes,
        keys: Sequence[str | bytes],
        finish: Callable[[Call, ShardMap], T_co],
        *,
        values: Sequence[Any] | None = None,
        operands: Sequence[int] | None = None,
        timeout_s: Duration | None = None,
        ack: int = wire.ACK_DEFAULT,
        ttls: Sequence[int] | None = None,
        shards: Sequence[int] | None = None,
        stored: bool = False,
    ) -> None:
        self.op = op
        """One operation for all keys, or one for each: then those on one key take effect in their order."""
        self.keys = keys
        self.finish = finish
        """Makes the result from the finished call, or raises."""
        self.values = values
        self.operands = operands
        self.timeout_s = timeout_s
        self.ack = ack
        self.ttls = ttls
        """Milliseconds to live, 0: for ever; None: no operation sets them."""
        self.shards = shards
        """For operations on whole shards, whose `keys` are prefixes; None: the shards of the keys."""
        self.stored = stored
        """Whether `keys` are as the nodes store them, so that the client's namespace does not apply."""


class FetchMap:
    """A step of a procedure: fetch the shard map, unless it is known. Its outcome is the map."""

    __slots__ = ("ack", "timeout_s")

    def __init__(self, timeout_s: Duration | None) -> None:
        self.timeout_s = timeout_s
        self.ack = wire.ACK_DEFAULT


class Pause:
    """A step of a procedure: wait for `seconds`."""

    __slots__ = ("seconds",)

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds


class Begin:
    """A step of a procedure: start a call without waiting for it. Its outcome is a *standing call*, with the attributes
    `call` and `done`."""

    __slots__ = ("plan",)

    def __init__(self, plan: Many[Any]) -> None:
        self.plan = plan


class WaitAny:
    """A step of a procedure: wait until one of these standing calls is done or given up, or `seconds` have passed. Its
    outcome is the map. Raises Unavailable if their connection has ended: the calls are lost then."""

    __slots__ = ("pending", "seconds")

    def __init__(self, pending: Sequence[Any], seconds: float) -> None:
        self.pending = pending
        self.seconds = seconds


class Cancel:
    """A step of a procedure: abandon these standing calls, and end every wait for them."""

    __slots__ = ("pending",)

    def __init__(self, pending: Sequence[Any]) -> None:
        self.pending = pending


Step = One[Any] | Many[Any] | FetchMap | Pause | Begin | WaitAny | Cancel | Generator[Any, Any, Any]
"""A step of a procedure, or another procedure."""
Procedure = Generator[Step, Any, T]
"""The third kind of plan: a generator of steps, which is sent the outcome of each."""
Plan = One[T] | Many[T] | Generator[Step, Any, T]


class Blocking:
    """A face whose operations return when they are done."""

    __slots__ = ()


class Awaiting:
    """A face whose operations are awaited."""

    __slots__ = ()


class Queueing:
    """A face whose operations are queued."""

    __slots__ = ()


class Operation(Generic[P, T_co]):
    """An operation as a class attribute: holds the function that returns the plan. In each face `bind_operations` replaces it
    by a method."""

    def __init__(self, plan: Callable[Concatenate[Any, P], Plan[T_co]]) -> None:
        self.plan = plan
        self.__doc__ = plan.__doc__
        # `help()` shall show what callers get, not the plan. (It looks at the plan's function, which the methods wrap.)
        plan.__annotations__["return"] = _result_annotation(plan.__annotations__.get("return", ""))

    @overload
    def __get__(self, front_end: None, owner: Any) -> Operation[P, T_co]: ...
    @overload
    def __get__(self, front_end: Blocking, owner: Any) -> Callable[P, T_co]: ...
    @overload
    def __get__(self, front_end: Awaiting, owner: Any) -> Callable[P, Coroutine[Any, Any, T_co]]: ...
    @overload
    def __get__(self, front_end: Queueing, owner: Any) -> Callable[P, Handle[T_co]]: ...
    def __get__(self, front_end: Any, owner: Any) -> Any:
        if front_end is None:
            return self
        raise TypeError("this class of operations is not a face: Client, AsyncClient and Pipeline are")


def operation(plan: Callable[Concatenate[Any, P], Plan[T]]) -> Operation[P, T]:
    """Decorator: a method that returns a plan becomes an operation of all faces."""
    return Operation(plan)


def bind_operations(front_end: type, runner: Callable[[Any, Any], Any]) -> None:
    """Replace the operations of the class `face` by methods, which pass their plans to `runner`."""
    for name in dir(front_end):
        found = next((vars(base)[name] for base in front_end.__mro__ if name in vars(base)), None)
        if isinstance(found, Operation):
            setattr(front_end, name, _make_method(found, runner, f"{front_end.__qualname__}.{name}"))


def _make_method(one: Operation[..., Any], runner: Callable[[Any, Any], Any], name: str) -> Callable[..., Any]:
    plan = _copy_with_name(one.plan, name)

    @wraps(plan)
    def method(self: Any, /, *arguments: Any, **options: Any) -> Any:
        try:
            made = plan(self, *arguments, **options)
        except TypeError as error:
            code = plan.__code__
            known = code.co_varnames[1 : code.co_argcount + code.co_kwonlyargcount]
            if options.keys() - known:
                error.add_note(f"It takes {', '.join(known)}.")
            raise
        return runner(self, made)

    method.__name__ = name.rpartition(".")[2]
    return method


def _copy_with_name(plan: Callable[..., Any], name: str) -> FunctionType:
    """Return a copy of the function with this `name`, which Python shows if the arguments are wrong."""
    assert isinstance(plan, FunctionType)
    copy = FunctionType(plan.__code__, plan.__globals__, name, plan.__defaults__, plan.__closure__)
    copy.__kwdefaults__, copy.__annotations__, copy.__qualname__ = plan.__kwdefaults__, plan.__annotations__, name
    return copy


def _result_annotation(annotation: Any) -> Any:
    """Return `"Entry"` for `"One[Entry]"` or `"Generator[Step, Any, Entry]"`: the type that documentation shows."""
    text = str(annotation)
    for kind in ("One[", "Many[", "Generator[Step, Any, "):
        if text.startswith(kind):
            return text[len(kind) : -1]
    return text
