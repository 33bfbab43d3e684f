"""The objects that an application gets as `request.session`."""

from __future__ import annotations

from collections.abc import MutableMapping
from typing import Any, NoReturn, Self


class Session(dict[str, Any]):
    """Behaves like Starlette's `Session`, whose module cannot be imported without itsdangerous."""

    accessed = False
    modified = False
    renews = False
    """Whether all earlier ids of the session must end, because of `renew_session` or a logout."""

    def mark_accessed(self) -> None:
        """Record that the session was read. `request.session` calls this."""
        self.accessed = True

    def mark_modified(self) -> None:
        """Save the session and restart its expiry after this request, even if its content has not changed."""
        self.accessed = self.modified = True

    def renew(self) -> None:
        """Save the session under a new id after this request."""
        self.renews = True

    def __setitem__(self, key: str, value: Any) -> None:
        self.mark_modified()
        super().__setitem__(key, value)

    def __delitem__(self, key: str) -> None:
        self.mark_modified()
        super().__delitem__(key)

    def __ior__(self, other: Any) -> Self:  # type: ignore[override,misc]
        self.update(other)
        return self

    def update(self, *others: Any, **items: Any) -> None:
        self.mark_modified()
        super().update(*others, **items)

    def setdefault(self, key: str, default: Any = None) -> Any:
        if key not in self:
            self[key] = default
        return self[key]

    def pop(self, key: str, *default: Any) -> Any:
        if key in self:
            self.mark_modified()
        return super().pop(key, *default)

    def popitem(self) -> tuple[str, Any]:
        if self:
            self.mark_modified()
        return super().popitem()

    def clear(self) -> None:
        self.mark_modified()
        self.renew()  # this is a logout, even if the request then stores a message
        super().clear()


class UnreadSession(MutableMapping[str, Any]):
    """Stands for a session that could not be read. Every use of it raises the error of that read.

    It is not a dict, because code in C, such as the JSON encoder, reads a dict without calling its methods, and would
    see an empty session. It has slots, because FastAPI's encoder falls back to an object's `__dict__`.
    """

    __slots__ = ("_error", "accessed")

    def __init__(self, error: Exception) -> None:
        self._error = error
        self.accessed = False

    def _fail(self, *arguments: object) -> NoReturn:
        self.accessed = True
        raise self._error

    # The other methods of a mapping are built on these five.
    __getitem__ = __setitem__ = __delitem__ = __iter__ = __len__ = _fail
    keys = values = items = copy = __or__ = __ror__ = __ior__ = __reduce_ex__ = _fail
    mark_accessed = mark_modified = renew = _fail

    @property
    def modified(self) -> bool:
        return False

    @modified.setter
    def modified(self, value: bool) -> None:
        self._fail()
