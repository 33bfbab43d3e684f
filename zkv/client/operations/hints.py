"""Tell a user who calls a method of another store what the method is called in zkv."""

from __future__ import annotations

from typing import TYPE_CHECKING


class MisnamedMethod:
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

    def __get__(self, instance: object, owner: type) -> MisnamedMethod:
        if instance is None:
            return self  # introspection tools look up every name that dir() lists for a class
        # With name=None, Python does not add its own suggestion ("Did you mean: 'get'?").
        raise AttributeError(
            f"{owner.__name__!r} object has no attribute {self._name!r}: use {self._advice}", name=None
        )


class MethodHints:
    """Points users of other stores to the equivalent methods of zkv."""

    if not TYPE_CHECKING:
        decr = MisnamedMethod("incr(key, -1)")
        expire = MisnamedMethod("touch(key, ttl_s)")
        hset = MisnamedMethod("hash(key).put(field, value)")
        setex = MisnamedMethod("put(key, value, ttl_s=…)")

    def __dir__(self) -> list[str]:
        names = super().__dir__()
        return [name for name in names if not isinstance(getattr(type(self), name, None), MisnamedMethod)]
