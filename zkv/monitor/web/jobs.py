"""The jobs of the selected queue or consumer group, one page at a time. Of a group, only the dead letters are shown.

Ids, values and errors go only into labels, which the browser shows as text.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

from nicegui import ui

from zkv.client.internal.inspection import GroupInspector, JobInfo, QueueInspector
from zkv.client.internal.keys import Key
from zkv.client.internal.listing import GroupId, QueueId
from zkv.core.protocol import wire
from zkv.core.protocol.collections import STATES
from zkv.errors import UsageError
from zkv.monitor.job_text import error_preview, error_report, key_label, time_text, value_preview
from zkv.monitor.web.dialogs import Dialogs
from zkv.monitor.web.follower import BYTES_PER_S, Follower
from zkv.monitor.web.key_reading import SHOWN_CHARS
from zkv.monitor.web.namespaces import NamespaceChoice
from zkv.monitor.web.widgets import Pager, Table, choice, line, run_blocking

PAGE_JOBS: Final = 20
"""A page has at most so many jobs of each state."""
VALUE_CHARS: Final = 200
POLL_S: Final = 2.0
ALL_STATES: Final = "all"
_HEAD: Final = ("Job", "State", "Time", "Tries", "Priority", "Value", "Error", "")
_CHANGED: Final = "The job is no longer the dead letter that you chose. Nothing was changed."

Source = QueueId | GroupId
Positions = Mapping[str, bytes]
"""Where a page starts, for each state that has jobs left."""


class JobsPage(NamedTuple):
    """Some jobs of a queue by id, and their cells."""

    jobs: Mapping[str, JobInfo]
    rows: Mapping[str, tuple[str, ...]]
    total: int = 0
    following: Positions | None = None
    read_bytes: int = 0


def printable(key: Key) -> str:
    """Return a name as one line. It is quoted if it could be misread."""
    text = key_label(key)
    return text if text.isprintable() and text == text.strip() else repr(text)


def _title(source: Source) -> str:
    stream = f" of {printable(source.stream)}" if isinstance(source, GroupId) else ""
    namespace = f" in {printable(source.namespace)}" if source.namespace else ""
    return printable(source.name) + stream + namespace


class JobsList:
    """The table of jobs on one visitor's page, with its controls."""

    def __init__(self, namespaces: NamespaceChoice, dialogs: Dialogs, *, allow_changes: bool) -> None:
        self._namespaces = namespaces
        self._dialogs = dialogs
        self._allow_changes = allow_changes
        self.source: Source | None = None
        self._jobs: Mapping[str, JobInfo] = {}
        with line() as self._controls:
            self._note = ui.label().classes("total details")
            self._state = choice("State", [ALL_STATES, *STATES]).on_value_change(lambda: self.select(self.source))
            self._pager: Pager[Positions] = Pager("jobs", self._follow)
        self._table = Table("jobs", _HEAD, self._add_cell)
        self._follower = Follower(self._show, self._show_problem)
        self.select(None)

    def select(self, source: Source | None) -> None:
        """Show the first jobs of a queue or group, or none."""
        self.source = source
        self._controls.visible = source is not None
        self._state.visible = isinstance(source, QueueId)
        self._pager.reset()
        self._show_problem("reading")
        self._follow()

    def _add_cell(self, job_id: str, column: int) -> ui.label:
        actions = {"Job": self._describe, "Value": self._describe, "Error": self._describe, "": self._ask_to_revive}
        action = actions.get(_HEAD[column])
        if action is None:
            return ui.label()
        assert self.source is not None
        with ui.element("button").on("click", partial(action, self.source, job_id)) as link:
            label = ui.label().classes("text" if _HEAD[column] else "")
        link.bind_visibility_from(label, "text", bool)
        return label

    def _follow(self) -> None:
        if self.source is None:
            self._follower.stop()
            return
        state = "dead" if isinstance(self.source, GroupId) else self._state.value
        states = STATES if state == ALL_STATES else (state,)
        positions = self._pager.cursor or dict.fromkeys(states, b"")
        self._follower.follow(partial(self._read, self.source, states, positions))

    @contextmanager
    def _inspect(self, source: Source) -> Iterator[QueueInspector | GroupInspector]:
        with self._namespaces.client(source.namespace) as kv:
            if isinstance(source, GroupId):
                yield GroupInspector(kv, source.stream, source.name)
            else:
                yield QueueInspector(kv, source.name)

    def _read(self, source: Source, states: tuple[str, ...], positions: Positions) -> JobsPage:
        jobs: dict[str, JobInfo] = {}
        following = {}
        with self._inspect(source) as inspector:
            summary = inspector.summary()
            for state, after in positions.items():
                found, position = inspector.page(state, after, PAGE_JOBS)
                jobs.update((job.id, job) for job in found)
                if position is not None and inspector.page(state, position, 1)[0]:
                    following[state] = position
        return JobsPage(
            jobs,
            {job.id: self._cells(job) for job in jobs.values()},
            sum(getattr(summary, state) for state in states),
            following or None,
            sum(len(wire.pack(job.stored)) + len(job.cause) for job in jobs.values()),
        )

    def _cells(self, job: JobInfo) -> tuple[str, ...]:
        action = "Revive" if self._allow_changes and job.state == "dead" else ""
        facts = printable(job.id), job.state, time_text(job), str(job.tries), str(job.priority)
        return *facts, value_preview(job, VALUE_CHARS), error_preview(job, VALUE_CHARS), action

    def _show(self, page: JobsPage) -> float:
        assert self.source is not None
        self._jobs = page.jobs
        self._table.show(page.rows)
        self._pager.offer(page.following)
        things = "dead letters" if isinstance(self.source, GroupId) else "jobs"
        note = f"page {self._pager.number} has {len(page.jobs)} of {page.total:,} {things}"
        self._note.text = f"{_title(self.source)}: {note if page.total else f'no {things}'}"
        return POLL_S + page.read_bytes / BYTES_PER_S

    def _show_problem(self, problem: str) -> None:
        self._jobs = {}
        self._table.show({})
        self._note.text = "" if self.source is None else f"{_title(self.source)}: {problem}"

    def _describe(self, source: Source, job_id: str) -> None:
        job = self._jobs[job_id]
        text = f"{value_preview(job, SHOWN_CHARS)}\n\n{error_report(job)}".rstrip()
        self._dialogs.inform(f"Job {printable(job_id)} of {_title(source)}", text)

    async def _ask_to_revive(self, source: Source, job_id: str) -> None:
        def read_letter(listed: JobInfo | None) -> JobInfo:
            with self._inspect(source) as inspector:
                # The pages of a queue lack the claim, on which the revival is conditional.
                job = inspector.job(job_id) if isinstance(source, QueueId) else listed
            if job is None or job.state != "dead":
                raise UsageError(_CHANGED)
            return job

        def revive(letter: JobInfo) -> None:
            with self._inspect(source) as inspector:
                if not inspector.revive(letter):
                    raise UsageError(_CHANGED)

        with self._controls:  # the clicked row may be gone when an error must be shown
            letter = await run_blocking(read_letter, self._jobs.get(job_id))
        if letter is not None:
            self._dialogs.confirm(
                f"Revive the job {printable(job_id)} of {_title(source)}?",
                "Revive",
                partial(revive, letter),
                text=value_preview(letter, VALUE_CHARS),
                note=error_preview(letter, VALUE_CHARS),
                then=self._follow,
            )
