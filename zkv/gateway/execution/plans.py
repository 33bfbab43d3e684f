"""What a command does. Its function only parses the arguments and returns a plan, which `database` executes.

A plan is one of the classes here, or else the reply itself.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias, final

from zkv import AsyncTransaction
from zkv.gateway.formats.data import Name
from zkv.gateway.resp.replies import ReadyReply, Reply

Body = Callable[[AsyncTransaction], Awaitable[Reply]]
"""A part of a transaction, which may be run several times. It must not fail after it has written something."""
Alone = Callable[[Any], Awaitable[Reply]]
"""Given the `Database`, executes a command that is not in an EXEC or a script. It runs in place of the plan's
transaction, and may take several steps (`commands.splitting`)."""


@final
@dataclass(slots=True)
class KeyCommand:
    """One method call on one key. It is one request by itself, and can be part of a batch or a transaction."""

    key: Name
    send: Callable[[Any], Any]
    """Makes the call on an `AsyncClient`, an `AsyncPipeline` or an `AsyncTransaction`."""
    convert: Callable[[Any], Reply]
    """Turns its result into the reply."""
    is_direct: bool = False
    """Whether a client needs only one request for it, however large the collection is, if the arguments are small.

    Otherwise it is sent through a pipeline, which refuses to split it. It then becomes a transaction.
    """
    body: Body | None = None
    """What to run instead in a transaction, and after the call has failed without effect."""
    writes: bool = True
    is_get: bool = False
    """Whether it is a plain `get`. Several of these are read together without locks."""
    alone: Alone | None = None
    explain: Callable[[Any], Awaitable[object]] | None = None
    """Is given the client or the transaction after WRONGTYPE. It only reads, and may raise a more precise error."""
    takes_lock: bool = False
    """Whether it creates a key with a time to live unless that exists, which is how clients take a lock."""
    put: tuple[Name, float | None] | None = None
    """The value and the TTL, if it is a `put` without a condition. Several of these are encoded together."""


@final
@dataclass(slots=True)
class KeyCommands:
    """Calls that take effect together. `combine` turns their replies, which may be errors, into that of the command."""

    calls: Sequence[KeyCommand]
    combine: Callable[[list[Reply]], Reply]
    alone: Alone | None = None


@final
@dataclass(slots=True)
class TransactionCommand:
    """A command that needs a transaction. Those of one gateway take turns on the keys that they declare."""

    keys: Sequence[Name]
    body: Body
    alone: Alone | None = None
    uses_other_keys: bool = field(default=False, kw_only=True)
    """Whether it may use keys that it does not declare. If not, an EXEC may run it beside commands on other keys."""
    script: bytes | None = field(default=None, kw_only=True)
    """The digest of its script, if it runs one."""


@final
@dataclass(slots=True)
class Action:
    """A command that waits, concerns the connection, or is not atomic."""

    run: Callable[[], Awaitable[Reply]]
    inside: DataPlan | None = None
    """What it does in EXEC or a script. Without that, EXEC runs it after the commit, and a script refuses it."""
    outlives_client: bool = False
    """Whether it must not be cancelled when its client leaves, because it has to put back what it has taken."""


def repeatable(run: Callable[[], Awaitable[Reply]]) -> Action:
    """Return an action that keeps its place in an EXEC or a script, without being part of the transaction."""
    return Action(run, TransactionCommand((), lambda _: run()))


DataPlan: TypeAlias = KeyCommand | KeyCommands | TransactionCommand
"""A plan that a `Database` executes."""
Plan: TypeAlias = DataPlan | Action | ReadyReply
