"""Change a table of which every node has a copy: the users, or the policies of namespaces.

Each change returns once every node that is up has confirmed it. Its result lists the nodes that have not, and that may
still be running: they get the change when they reach the manager again.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from zkv.errors import AccessDenied, Unavailable, ZkvError
from zkv.runtime.client.admin_link import AdminLink, AdminRefused, with_retries

POLL_S: Final = 0.02
CONFIRM_S: Final = 10.0
UNDECIDED: Final = "the manager is still waiting for nodes: repeat this when `zkv status` shows them up"


def _unconfirmed(progress: Mapping[str, Any]) -> list[str]:
    return sorted(progress["behind"] + progress["silent"])


class TableAdmin:
    """One table of the cluster that `link` leads to.

    `timeout_s` limits the wait for a manager that has just started, and that for the confirmations of the nodes.
    """

    progress_verb: str
    """The command that reports which nodes lack the table."""

    def __init__(self, link: AdminLink, timeout_s: float = CONFIRM_S) -> None:
        self._link = link
        self._timeout_s = timeout_s

    def unconfirmed(self) -> list[str]:
        """Return the nodes that have not confirmed the last change."""
        return _unconfirmed(self._link.ask(self.progress_verb))

    def still_up(self, nodes: Sequence[str]) -> list[str]:
        """Return those of these nodes that are up, and that therefore serve without a change that they lack."""
        members = self._link.status()["nodes"] if nodes else ()
        return sorted({node["name"] for node in members if node["state"] == "up"}.intersection(nodes))

    def _change(self, verb: str, **arguments: Any) -> list[str]:
        try:
            try:
                made = with_retries(lambda: self._link.ask(verb, **arguments))
            except AdminRefused as refused:  # a manager that has restarted refuses even a change that it has stored
                if not self._wait_until(lambda progress: progress["is_decided"])["is_decided"]:
                    raise Unavailable("the manager has restarted, and is still waiting for nodes") from refused
                made = with_retries(lambda: self._link.ask(verb, **arguments))
            progress = self._wait_until(lambda progress: progress["is_decided"] and not progress["behind"])
            if progress["version"] < made["version"]:
                raise Unavailable("the manager has restarted without this change: repeat the command")
        except ZkvError as error:
            if not isinstance(error, AdminRefused | AccessDenied):
                error.outcome_unknown = True
            raise
        return _unconfirmed(progress)

    def _wait_until(self, condition: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        """Return the manager's report on the table, once it meets `condition` or the time is up."""
        deadline = self._link.deadline(self._timeout_s)
        while True:
            progress = with_retries(lambda: self._link.ask(self.progress_verb))
            if condition(progress) or deadline.has_passed():
                return progress
            time.sleep(POLL_S)
