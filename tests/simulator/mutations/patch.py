"""Make reversible changes to classes, modules and tables. Each mutation is applied through a `Patch`."""

from __future__ import annotations

from inspect import getsource
from textwrap import dedent
from typing import Any


class Patch:
    """A set of replacements that can be undone together."""

    def __init__(self) -> None:
        self.replaced: list[tuple[Any, str, Any]] = []
        """The owner, name and original value of each replaced attribute, in order of replacement."""
        self._items: list[tuple[dict[Any, Any], Any, Any]] = []

    def set(self, owner: Any, name: str, value: Any) -> Any:
        """Replace the attribute `name` of the class or module `owner`, and return its previous value."""
        original = owner.__dict__[name]
        self.replaced.append((owner, name, original))
        setattr(owner, name, value)
        return original

    def edit(self, owner: Any, name: str, old: str, new: str) -> None:
        """Recompile the function `owner.name` with `new` in place of `old`, which must occur exactly once."""
        function = owner.__dict__[name]
        source = dedent(getsource(function))
        assert source.count(old) == 1, f"{old!r} occurs {source.count(old)} times in {function.__qualname__}, not once"
        namespace: dict[str, Any] = {}
        # Use the function's own globals. Annotations stay unevaluated, as they may name types that are not imported.
        exec(f"from __future__ import annotations\n{source.replace(old, new)}", function.__globals__, namespace)
        self.set(owner, name, namespace[name])

    def set_item(self, table: dict[Any, Any], key: Any, value: Any) -> None:
        """Replace the value of an existing key in `table`."""
        self._items.append((table, key, table[key]))
        table[key] = value

    def undo(self) -> None:
        """Restore all original values."""
        for owner, name, original in reversed(self.replaced):
            setattr(owner, name, original)
        for table, key, item in reversed(self._items):
            table[key] = item


__all__ = ["Patch"]
