"""Make public classes generic without deriving them from `typing.Generic` at run time.

Type checkers accept `Hash[str]`, because the type variables have defaults. Before Python 3.13, `typing.Generic` would
refuse that at run time. Like `list`, our classes therefore accept any type arguments.
"""

from types import GenericAlias
from typing import TYPE_CHECKING, NamedTuple

__all__ = ["Generic"]

if TYPE_CHECKING:
    from typing import Generic
else:

    class _BaseAlias(GenericAlias):
        def __mro_entries__(self, bases: tuple[object, ...]) -> tuple[type, ...]:
            # A named tuple allows no other base, and accepts type arguments like any tuple.
            return () if NamedTuple in bases else (Generic,)

    class Generic:
        """The base of the classes that accept type arguments."""

        __slots__ = ()

        def __class_getitem__(cls, arguments: object) -> GenericAlias:
            return _BaseAlias(cls, arguments) if cls is Generic else GenericAlias(cls, arguments)
