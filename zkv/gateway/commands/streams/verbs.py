"""Make the plans of the commands that call a stream's verbs directly (`zkv.core.protocol.collections.VERBS`).

A verb handles one page. A command is therefore written as a procedure that calls verbs until it is complete, and the
same procedure runs on a client, in a pipeline and in a transaction. A pipeline refuses a call whose page would be too
small, without any effect. Outside EXEC and scripts, the command then takes one step for each page.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

from zkv import AsyncClient
from zkv.client.internal.collections import VerbCaller
from zkv.client.internal.plans import Procedure
from zkv.core.protocol.collections import READS, VERBS
from zkv.core.protocol.groups import GROUP_NAME_BYTES, WORKERS
from zkv.core.protocol.streams import ZERO_ID, StreamPage
from zkv.gateway.commands.splitting import page_by_page
from zkv.gateway.commands.streams.entries import delivered_fields
from zkv.gateway.commands.streams.ids import shown_id
from zkv.gateway.execution.budget import ReplyBudget
from zkv.gateway.execution.database import Database
from zkv.gateway.execution.plans import KeyCommand, KeyCommands
from zkv.gateway.formats.data import INT_MAX, Name
from zkv.gateway.resp.replies import CommandError, Reply

NO_KEY: Final = "ERR no such key"
UNLIMITED: Final = INT_MAX
"""The count of a command that has none."""


class Verbs(VerbCaller):
    """The verbs of one stream, for one run of one command."""

    def __init__(self, kv: Any, key: Name) -> None:
        super().__init__(kv.stream(key))
        self.budget = ReplyBudget()
        self.takes_steps = isinstance(kv, AsyncClient)
        """Whether each call takes effect by itself."""

    def entries(self, ids: Sequence[bytes], values: Sequence[Any]) -> list[Reply]:
        """Return a page of entries as a reply shows them. Raises TooLarge if the pages add up to too much."""
        decode = self.decode
        shown = [[shown_id(entry), delivered_fields(value, decode)] for entry, value in zip(ids, values, strict=True)]
        return self.counted(shown)

    def counted(self, page: list[Reply]) -> list[Reply]:
        """Return a part of the reply. Raises TooLarge if the parts add up to too much."""
        self.budget.charge(page, has_written=self.takes_steps and self._has_written)
        return page

    def end(self) -> Procedure[StreamPage]:
        """Return the state of the stream, as a page without entries."""
        return StreamPage(*(yield from self.call("stream.read", ZERO_ID, None, 0, False)))


def own_last(page: StreamPage) -> bytes:
    """Return the last id as Redis knows it. A deleted stream of the same name does not count."""
    return ZERO_ID if page.origin == ZERO_ID else page.last


def run_verbs(kv: Any, key: Name, procedure: Callable[[Verbs], Procedure[Any]]) -> Any:
    """Run a procedure on a client or in a transaction, or queue it in a pipeline."""
    verbs = Verbs(kv, key)
    return verbs.run(procedure(verbs))


def paged(
    key: Name,
    procedure: Callable[[Verbs], Procedure[Any]],
    if_missing: Reply = None,
    *,
    writes: bool = True,
    is_direct: bool = False,
) -> KeyCommand:
    """Return the plan of a procedure that returns its reply, or None for which the reply is `if_missing`."""
    call = KeyCommand(
        key, lambda kv: run_verbs(kv, key, procedure), lambda reply: if_missing if reply is None else reply
    )
    return replace(call, is_direct=is_direct, writes=writes, alone=page_by_page(call))


def one_verb(key: Name, call: Sequence[Any], convert: Callable[[Any], Reply] = lambda result: result) -> KeyCommand:
    """Return the plan of `(verb, argument, …)`, which must never need a second page."""
    writes = VERBS[call[0]].effect != READS
    return KeyCommand(key, lambda kv: run_verbs(kv, key, lambda verbs: verbs.call(*call)), convert, True, writes=writes)


def refusal_after(key: Name, lookup: Sequence[Any], error: CommandError, *, if_missing: Reply) -> KeyCommand:
    """Return the plan of a command with an invalid argument that Redis parses after it has found the key or group."""
    return one_verb(key, lookup, lambda found: if_missing if found is None else error)


def checked_name(name: bytes) -> bytes:
    """Return the name of a group or a consumer, or raise CommandError if it is too long."""
    if len(name) > GROUP_NAME_BYTES:
        raise CommandError(f"ERR the name of a group or consumer may have {GROUP_NAME_BYTES} bytes, not {len(name):,}")
    return name


def checked_consumer(name: bytes) -> bytes:
    """Like `checked_name`, for a consumer that is to get or lose entries."""
    if name == WORKERS:
        raise CommandError(f"ERR the consumer {WORKERS.decode()} stands for the Python workers: choose another name")
    return checked_name(name)


def if_stream_exists(call: KeyCommand, otherwise: CommandError) -> KeyCommands:
    """Return the plan of a call on a group whose reply is `otherwise` if the whole stream is missing."""
    calls = one_verb(call.key, ("stream.info",)), call

    def combine(replies: list[Reply]) -> Reply:
        return otherwise if replies[0] is None else replies[1]

    async def alone(database: Database) -> Reply:
        replies = await database.execute_as_batch(calls)
        return combine(replies or [await page_by_page(part)(database) for part in calls])

    return KeyCommands(calls, combine, alone)
