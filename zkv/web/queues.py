"""The section of the work queues: their counts, and the jobs of the selected one with their states.

The counts come from the shared `QueueMonitor`. Jobs are read only while a visitor has selected their queue. Names, ids
and values go only into labels, which the browser shows as text.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Final, Generic, NamedTuple, TypeVar

from nicegui import background_tasks, ui

from zkv.client import Client
from zkv.client.recipes.queues.inspection import QueueInspector
from zkv.client.recipes.queues.layout import queue_name
from zkv.client.recipes.queues.listing import QueueId
from zkv.client.results import Key
from zkv.core.protocol import wire
from zkv.core.protocol.collections import STATES
from zkv.errors import ZkvError
from zkv.monitor.job_text import age_text, time_text, value_preview
from zkv.monitor.queues import QueueMonitor, QueuesView
from zkv.web.widgets import button, choice, html, line, run_blocking, section

PAGE_QUEUES: Final = 10
PAGE_JOBS: Final = 10
"""The number of jobs that are shown of each state, until the visitor asks for more."""
MAX_JOBS: Final = 160
PREVIEW_JOBS: Final = 5
STATE_BYTES: Final = 4 * 2**20
"""No further job of a state is read once those before it have this size."""
VALUE_CHARS: Final = 200
TICK_S: Final = 0.5
FOLLOW_S: Final = 2.0
BYTES_PER_S: Final = 1e6
"""Read rate for the selected queue: large jobs are polled less often."""
OLD_JOBS_S: Final = 10.0
"""The additional pause for a queue with jobs of zkv 0.1, which only a scan finds."""
ALL_STATES: Final = "all"

K = TypeVar("K", bound=Hashable)


class JobsPage(NamedTuple):
    """The first jobs of a queue, formatted for display."""

    rows: dict[str, Sequence[str]]
    """Id -> the cells of the job."""
    note: str
    has_more: bool = False
    size: int = 0


def _printable(text: str) -> str:
    return text if text.isprintable() and text == text.strip() else repr(text)


class _Table(Generic[K]):
    """A table of texts. A row keeps its elements while it stays, so that a refresh takes away no focus or click."""

    def __init__(self, kind: str, head: Sequence[str], add_cell: Callable[[K, int], ui.label]) -> None:
        """`add_cell(key, column)` creates the contents of a cell, and returns the label for its text."""
        self._add_cell = add_cell
        self._rows: dict[K, tuple[ui.element, list[ui.label]]] = {}
        with ui.element().classes(f"queues {kind}"), ui.element("table"):
            html("<tr>" + "".join(f"<th>{title}</th>" for title in head) + "</tr>", "thead")
            self._body = ui.element("tbody")

    def show(self, rows: Mapping[K, Sequence[str]], selected: K | None = None) -> None:
        for key in self._rows.keys() - rows.keys():
            self._rows.pop(key)[0].delete()
        for at, (key, texts) in enumerate(rows.items()):
            if key not in self._rows:
                self._rows[key] = self._add_row(key, len(texts))
            row, labels = self._rows[key]
            if self._body.default_slot.children[at] is not row:
                row.move(target_index=at)
            row.classes(replace="selected" * (key == selected))
            for label, text in zip(labels, texts, strict=True):
                label.text = text

    def _add_row(self, key: K, columns: int) -> tuple[ui.element, list[ui.label]]:
        labels = []
        with self._body, ui.element("tr") as row:
            for column in range(columns):
                with ui.element("td"):
                    labels.append(self._add_cell(key, column))
        return row, labels


class QueuesSection:
    """The queues on one visitor's page. If `kv` has a namespace, only the queues of that namespace are shown."""

    def __init__(self, kv: Client, monitor: QueueMonitor, *, allow_changes: bool) -> None:
        self._kv, self._monitor, self._allow_changes = kv, monitor, allow_changes
        self._view: QueuesView | None = None
        self._page = 0
        self._selected: QueueId | None = None
        self._most = PAGE_JOBS
        self._follower: asyncio.Task[None] | None = None
        with section("Queues") as heading:
            with heading:
                self._filter = ui.input("Queue or namespace", on_change=self._show).props("dense outlined")
            head = ("Queue", "Namespace", *map(str.capitalize, STATES), "Oldest ready")
            self._queues = _Table("counts", head, self._add_queue_cell)
            with line():
                self._position = ui.label().classes("total details")
                self._previous = button("Previous queues", partial(self._turn, -1))
                self._next = button("Next queues", partial(self._turn, 1))
            with line() as self._controls:
                self._note = ui.label().classes("total details")
                self._state = choice("State", [ALL_STATES, *STATES]).on_value_change(self._follow_anew)
                self._more = button("More jobs", self._show_more)
            head = ("Job", "State", "Time", "Tries", "Priority", "Value", *[""] * allow_changes)
            self._jobs = _Table("jobs", head, self._add_job_cell)
        self._controls.visible = False
        self._show()
        ui.timer(TICK_S, self._refresh)

    # --- queues -------------------------------------------------------------------------------------------------------

    def _add_queue_cell(self, queue: QueueId, column: int) -> ui.label:
        if column > 0:
            return ui.label()
        with ui.element("button").on("click", partial(self._select, queue)) as link:
            link.props["title"] = _printable(queue.name)  # a string of props would let a name with quotes add others
            return ui.label().classes("text")

    def _turn(self, by: int) -> None:
        self._page += by
        self._show()

    def _refresh(self) -> None:
        if self._view is not self._monitor.view:
            self._show()

    def _show(self) -> None:
        view = self._view = self._monitor.view
        wanted = (self._filter.value or "").lower()
        queues = [
            (queue, row)
            for queue, row in view.queues.items()
            if self._kv.namespace in (None, queue.namespace) and any(wanted in part.lower() for part in queue)
        ]
        self._page = max(0, min(self._page, (len(queues) - 1) // PAGE_QUEUES))
        first = self._page * PAGE_QUEUES
        rows = {
            queue: (_printable(queue.name), _printable(queue.namespace), *(f"{n:,}" for n in row[:4]), age_text(row))
            for queue, row in queues[first : first + PAGE_QUEUES]
        }
        self._queues.show(rows, self._selected)
        where = f"queues {first + 1} to {first + len(rows)} of {len(queues):,}; select one to see its jobs"
        nothing = "no such queue has jobs" if wanted else "no queue has jobs"
        self._position.text = f"the list is incomplete: {view.problem}" if view.problem else where if rows else nothing
        self._previous.visible = self._next.visible = len(queues) > PAGE_QUEUES
        self._previous.enabled, self._next.enabled = first > 0, first + PAGE_QUEUES < len(queues)

    # --- jobs ---------------------------------------------------------------------------------------------------------

    def _add_job_cell(self, job_id: str, column: int) -> ui.label:
        if column < 6:
            return ui.label().classes("text" if column in (0, 5) else "")
        with ui.element("button").on("click", partial(self._revive, job_id)) as link:
            label = ui.label()
        link.bind_visibility_from(label, "text", bool)
        return label

    def _select(self, queue: QueueId) -> None:
        self._selected, self._most, self._controls.visible = queue, PAGE_JOBS, True
        self._jobs.show({})
        self._note.text = _printable(queue.name)
        self._show()
        self._follow_anew()

    def _show_more(self) -> None:
        self._most = min(2 * self._most, MAX_JOBS)
        self._follow_anew()

    def _follow_anew(self) -> None:
        if self._follower is not None:
            self._follower.cancel()
        if self._selected is not None:
            self._follower = background_tasks.create(self._follow(self._selected))

    async def _follow(self, queue: QueueId) -> None:
        states = STATES if self._state.value == ALL_STATES else [self._state.value]
        name = _printable(queue.name) + f" in {_printable(queue.namespace)}" * bool(queue.namespace)
        while True:
            try:
                page = await asyncio.to_thread(self._read, queue, states, self._most)
            except ZkvError as error:
                page = JobsPage({}, str(error))
            if self._note.is_deleted:
                return
            self._jobs.show(page.rows)
            self._note.text, self._more.visible = f"{name}: {page.note}", page.has_more and self._most < MAX_JOBS
            has_old_jobs = queue in self._monitor.view.with_old_jobs
            await asyncio.sleep(FOLLOW_S + page.size / BYTES_PER_S + OLD_JOBS_S * has_old_jobs)

    @contextmanager
    def _inspect(self, queue: QueueId) -> Iterator[tuple[Client, QueueInspector]]:
        # The new client shares the connection of the page's client.
        with Client(
            self._kv.manager, self._kv.timeout_s, secret=self._kv._secret, namespace=queue.namespace or None
        ) as kv:
            yield kv, QueueInspector(kv, queue.name, with_old_jobs=queue in self._monitor.view.with_old_jobs)

    def _read(self, queue: QueueId, states: Sequence[str], most: int) -> JobsPage:
        rows: dict[str, Sequence[str]] = {}
        size = 0
        with self._inspect(queue) as (_, inspector):
            summary = inspector.summary()
            for state in states:
                limit = size + STATE_BYTES
                for job in islice(inspector.jobs(state, most), most if getattr(summary, state) else 0):
                    cells = _printable(job.id), state, time_text(job), str(job.tries), str(job.priority)
                    action = ["Revive" * (state == "dead")] * self._allow_changes
                    rows[job.id] = (*cells, value_preview(job, VALUE_CHARS), *action)
                    if (size := size + len(wire.pack(job.stored))) > limit:
                        break
        counts = [getattr(summary, state) for state in states]
        note = f"{len(rows):,} of {sum(counts):,} jobs" if rows else "no such jobs" if summary.jobs else "no jobs"
        return JobsPage(rows, note, max(counts) > most, size)

    async def _revive(self, job_id: str) -> None:
        def revive(queue: QueueId) -> int:
            with self._inspect(queue) as (kv, inspector):
                return kv.queue(queue.name).revive(*inspector.dead_letters({job_id}))

        if await run_blocking(revive, self._selected) == 0:
            ui.notify("The job is no longer a dead letter. Nothing was changed.", type="warning", position="center")
        self._follow_anew()


def job_lines(kv: Client, key: Key) -> list[str]:
    """Return a line with the state and the value of each of the first jobs under a key, for the key browser.

    Return no line if the key is not that of a named queue. Raises ZkvError.
    """
    if not isinstance(key, str) or (name := queue_name(key)) == key or kv.queue(name).key != key:
        return []
    inspector = QueueInspector(kv, name, with_old_jobs=False)
    jobs = (job for state in STATES for job in islice(inspector.jobs(state, PREVIEW_JOBS), PREVIEW_JOBS))
    return [f"{job.state:8}{value_preview(job, VALUE_CHARS)}" for job in jobs]
