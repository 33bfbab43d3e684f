"""The section of the work queues and consumer groups: their counts, and the jobs of the selected one.

The counts come from the shared `QueueMonitor`. Names go only into labels, which the browser shows as text.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from nicegui import ui

from zkv.client.internal.listing import GroupId, GroupSummary, QueueId, QueueSummary
from zkv.core.protocol.collections import STATES
from zkv.monitor.job_text import age_text, key_label
from zkv.monitor.queues import QueueMonitor, QueuesView
from zkv.monitor.web.dialogs import Dialogs
from zkv.monitor.web.jobs import JobsList, Source, printable
from zkv.monitor.web.namespaces import NamespaceChoice
from zkv.monitor.web.widgets import Pager, Table, line, section

PAGE_QUEUES: Final = 10
TICK_S: Final = 0.5


def _cells(source: Source, row: QueueSummary | GroupSummary) -> tuple[str, ...]:
    name = printable(source.name)
    namespace = printable(source.namespace)
    if isinstance(row, QueueSummary):
        return name, namespace, *(f"{count:,}" for count in row[:4]), age_text(row)
    assert isinstance(source, GroupId)
    return name or "''", printable(source.stream), namespace, *(f"{count:,}" for count in row)


class QueuesSection:
    """The queues of the chosen namespace on one visitor's page."""

    def __init__(
        self, namespaces: NamespaceChoice, monitor: QueueMonitor, dialogs: Dialogs, *, allow_changes: bool
    ) -> None:
        self._namespaces = namespaces
        self._monitor = monitor
        self._view: QueuesView | None = None
        with section("Queues") as heading:
            with heading:
                self._filter = ui.input("Part of a name", on_change=self._show_first).props("dense outlined")
            head: Sequence[str] = ("Queue", "Namespace", *map(str.capitalize, STATES), "Oldest ready")
            self._queues = Table("counts", head, self._add_cell)
            head = ("Group", "Stream", "Namespace", *map(str.capitalize, GroupSummary._fields))
            self._groups = Table("groups", head, self._add_cell)
            with line():
                self._position = ui.label().classes("total details")
                self._pager: Pager[int] = Pager("queues", self._show)
            self._jobs = JobsList(namespaces, dialogs, allow_changes=allow_changes)
        namespaces.on_change(self._change_namespace)
        self._show()
        ui.timer(TICK_S, self._refresh)

    def _add_cell(self, queue: Source, column: int) -> ui.label:
        if column > 0:
            return ui.label()
        with ui.element("button").on("click", partial(self._select, queue)) as link:
            link.props["title"] = printable(queue.name)  # a string of props would let a name with quotes add others
            return ui.label().classes("text")

    def _select(self, queue: Source) -> None:
        self._jobs.select(queue)
        self._show()

    def _change_namespace(self) -> None:
        self._jobs.select(None)
        self._show_first()

    def _show_first(self) -> None:
        self._pager.reset()
        self._show()

    def _refresh(self) -> None:
        if self._view is not self._monitor.view:
            self._show()

    def _show(self) -> None:
        view = self._view = self._monitor.view
        wanted = (self._filter.value or "").lower()
        chosen = self._namespaces.chosen
        everything: list[tuple[Source, QueueSummary | GroupSummary]] = [*view.queues.items(), *view.groups.items()]
        queues = [
            (queue, row)
            for queue, row in everything
            if chosen in (None, queue.namespace) and any(wanted in key_label(part).lower() for part in queue)
        ]
        if (self._pager.cursor or 0) >= len(queues):
            self._pager.reset()
        first = self._pager.cursor or 0
        end = first + PAGE_QUEUES
        self._pager.offer(end if end < len(queues) else None)
        rows = {queue: _cells(queue, row) for queue, row in queues[first:end]}
        for table, kind in ((self._queues, QueueId), (self._groups, GroupId)):
            table.show({queue: cells for queue, cells in rows.items() if isinstance(queue, kind)}, self._jobs.source)
        kinds = "queues and groups" if any(isinstance(queue, GroupId) for queue, _ in queues) else "queues"
        where = f"{kinds} {first + 1} to {first + len(rows)} of {len(queues):,}; select one to see its jobs"
        nothing = "no such queue has jobs" if wanted else "no queue has jobs"
        if view.problem:
            self._position.text = f"the list is incomplete: {view.problem}"
        else:
            self._position.text = where if rows else nothing
