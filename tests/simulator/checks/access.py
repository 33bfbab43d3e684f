"""Check that confirmed changes of users take effect and last (SAFETY 57).

The checker has its own record of what the operator has done, and does not use the merge of tables. A *right* is settled
from the confirmation of the last command that concerns it until the start of the next one. A call that lies within
such a period must be served or refused accordingly, except by the nodes that the confirmation has named as silent.

If the manager has lost its state, and no node that has confirmed the last change is up, that change cannot be
recovered. The checks end then.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from tests.checkers.violations import Violation
from zkv.core.protocol.addresses import SHARED
from zkv.core.users import UserTable


class Right(NamedTuple):
    """One kind of call of one user."""

    user: int
    """The user's id, or `SHARED`."""
    namespace: str
    writes: bool


class Ruling(NamedTuple):
    """What the operator has last decided about a right."""

    is_granted: bool
    since_ms: float
    """When the decision was confirmed."""
    silent: frozenset[str]
    """The nodes that had not confirmed it."""


class AccessChecker:
    """The confirmed rights of one run."""

    def __init__(self) -> None:
        self.is_active = True
        self._rulings: dict[Right, Ruling] = {}
        self._pending: dict[Right, bool] = {}

    def begin_change(self, rights: Mapping[Right, bool]) -> None:
        """Record that a command has been started, after which each of `rights` is granted or not."""
        for right, is_granted in rights.items():
            if right not in self._rulings or self._rulings[right].is_granted != is_granted:
                self._rulings.pop(right, None)
                self._pending[right] = is_granted

    def confirm_change(self, silent: Collection[str], now_ms: float) -> None:
        """Record that all nodes but `silent` have confirmed the last command."""
        self._rulings |= {right: Ruling(given, now_ms, frozenset(silent)) for right, given in self._pending.items()}
        self._pending = {}

    def check_call(self, right: Right, started_ms: float, nodes: Collection[str], *, was_served: bool) -> bool:
        """Check a call that was served or refused, and to which `nodes` have replied. Return whether it was checked."""
        ruling = self._rulings.get(right)
        if not self.is_active or ruling is None:
            return False
        # The change binds only the calls that started after it, at the nodes that have confirmed it.
        if started_ms < ruling.since_ms or not ruling.silent.isdisjoint(nodes):
            return False
        if was_served and not ruling.is_granted:
            raise Violation("revoked-access", f"{sorted(nodes)} served {right}, revoked at {ruling.since_ms:.1f} ms")
        if ruling.is_granted and not was_served:
            raise Violation("lost-user", f"{sorted(nodes)} refused {right}, granted at {ruling.since_ms:.1f} ms")
        return True

    def check_table(self, owner: str, table: UserTable) -> None:
        """Check that a table agrees with every settled right."""
        for right, ruling in self._rulings.items() if self.is_active else ():
            if is_granted(table, right) and not ruling.is_granted:
                raise Violation("revoked-access", f"the table of {owner} has {right}, which was revoked")
            if ruling.is_granted and not is_granted(table, right):
                raise Violation("lost-user", f"the table of {owner} lacks {right}, which was granted")


def is_granted(table: UserTable, right: Right) -> bool:
    """Return whether a table has a right."""
    if right.user == SHARED:
        return table.shared_secrets
    grants = next((user.grants for user in table.users.values() if user.id == right.user), {})
    return right.namespace in grants and (grants[right.namespace] or not right.writes)
