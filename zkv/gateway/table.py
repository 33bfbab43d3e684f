"""The table of commands. The modules of `zkv.gateway.commands` fill it."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from typing import Final, Literal, NamedTuple, TypeVar

from zkv.gateway import limits
from zkv.gateway.execution.plans import Plan
from zkv.gateway.failures import quoted, wrong_arity
from zkv.gateway.resp.replies import CommandError

Flag = Literal["write", "blocking", "noscript", "no_multi", "no_auth", "unqueued", "subscribed", "all_keys"]
"""Most are the flags of Redis. An "unqueued" command is executed at once after MULTI, and a "subscribed" one is allowed
on a RESP2 connection that has subscriptions. A command on "all_keys" of a database cannot be part of a transaction."""
F = TypeVar("F", bound=Callable[..., Plan])


class Command(NamedTuple):
    """A row of the table."""

    name: str
    """In lower case. That of a subcommand is like "client|id"."""
    function: Callable[..., Plan]
    """Takes the session and the arguments, and returns a plan or raises CommandError. It has no other effect."""
    least: int
    most: int | None
    """The bounds on the length of a request, including the name. They follow from the function's signature."""
    flags: frozenset[Flag]
    keys: tuple[int, int, int]
    """The positions of the first and the last key, and the step between keys, as COMMAND reports them."""

    @property
    def group(self) -> str:
        """The name of the module or package in `commands` that defines the command."""
        return self.function.__module__.split(".")[3]

    def plan(self, session: object, request: Sequence[bytes]) -> Plan:
        """Return the plan for a request that `find` has accepted, or the error in its arguments."""
        name_words = 2 if "|" in self.name else 1
        try:
            return self.function(session, *request[name_words:])
        except CommandError as error:
            return error


COMMANDS: Final[dict[bytes, Command]] = {}
CONTAINERS: Final[set[bytes]] = set()
"""The commands whose first argument names a subcommand."""
NO_KEYS: Final = 0, 0, 0
ONE_KEY: Final = 1, 1, 1
SUBCOMMAND_KEY: Final = 2, 2, 1
TWO_KEYS: Final = 1, 2, 1
ALL_KEYS: Final = 1, -1, 1


def command(name: str, *flags: Flag, keys: tuple[int, int, int] = ONE_KEY) -> Callable[[F], F]:
    """Return a decorator that adds a function to the table."""

    def add(function: F) -> F:
        words = name.encode().split(b"|")
        _, *parameters = inspect.signature(function).parameters.values()
        named = [parameter for parameter in parameters if parameter.kind != parameter.VAR_POSITIONAL]
        least = len(words) + sum(parameter.default is parameter.empty for parameter in named)
        most = len(words) + len(named) if len(named) == len(parameters) else None
        assert name.encode() not in COMMANDS, name
        COMMANDS[name.encode()] = Command(name, function, least, most, frozenset(flags), keys)
        CONTAINERS.update(words[:-1])
        return function

    return add


def find(request: Sequence[bytes]) -> Command:
    """Return the command of a request. Raises CommandError if there is none, or if the arity is wrong."""
    name = request[0].lower()
    if name in CONTAINERS and len(request) > 1:
        found = COMMANDS.get(name + b"|" + request[1].lower())
        if found is None:
            names = f"'{quoted(request[1])}' of '{name.decode()}'"
            raise CommandError(f"ERR unknown subcommand {names}: the zkv gateway does not offer it")
    else:
        found = COMMANDS.get(name)
        if found is None or b"|" in name:  # a client must name a subcommand in two words
            if name in CONTAINERS:
                raise wrong_arity(name.decode())
            raise CommandError(f"ERR unknown command '{quoted(request[0])}': the zkv gateway does not offer it")
    if len(request) < found.least:
        raise wrong_arity(found.name)
    if found.most is not None and len(request) > found.most:
        raise wrong_arity(found.name)
    if len(request) > limits.COMMAND_ARGUMENTS:
        raise CommandError(f"ERR a command may have at most {limits.COMMAND_ARGUMENTS:,} arguments")
    return found
