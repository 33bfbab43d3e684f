"""The errors that several commands share, and the conversion of zkv's errors."""

from __future__ import annotations

from typing import Final

from zkv.core.client.pending_peers import Denial
from zkv.core.client.replies import RESULT_LOST
from zkv.core.protocol import wire
from zkv.errors import AccessDenied, OutOfMemory, TimedOut, TooLarge, Unavailable, WrongType, ZkvError, without_secrets
from zkv.gateway.resp.replies import CommandError, Reply

SYNTAX: Final = "ERR syntax error"
NO_AUTH: Final = "NOAUTH Authentication required."
NOT_INTEGER: Final = "ERR value is not an integer or out of range"
NOT_FLOAT: Final = "ERR value is not a valid float"
WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"
NAME_BYTES: Final = 128
"""How much of an argument an error quotes."""
LONG_EXEC_COMMANDS: Final = 500
"""From this length on, an EXEC may run out of time in a healthy cluster."""
_BULK_LOAD: Final = "for a bulk load with redis-py, use pipeline(transaction=False)"
_PYTHON_ADVICE: Final = "raise timeout_s, or "
"""The part of a transaction's timeout error on which a Redis client cannot act."""


class CommandTooLarge(TooLarge):
    """One command exceeds a limit by itself, so it would not help to send it outside its EXEC."""


def is_rejected_secret(error: AccessDenied) -> bool:
    """Return whether the cluster has rejected the secret itself, as opposed to a request that lacks a grant."""
    return isinstance(error.args[0], Denial)


def quoted(argument: bytes) -> str:
    """Return the beginning of an argument, for the text of an error."""
    return without_secrets(argument[:NAME_BYTES].decode(errors="surrogateescape"))


def wrong_arity(name: str) -> CommandError:
    """Return the error for a wrong number of arguments."""
    return CommandError(f"ERR wrong number of arguments for '{name}' command")


def unreadable(value: object) -> CommandError:
    """Return the error for a value that a Python program has stored, and that Redis has no form for."""
    return CommandError(f"WRONGTYPE the key holds a Python {type(value).__name__} where Redis needs text or a number")


def is_wrong_type(reply: Reply) -> bool:
    """Return whether a reply says that a key has another type. That of `unreadable` does not."""
    return type(reply) is CommandError and str(reply) == WRONG_TYPE


def _caused_by(error: ZkvError, text: str) -> CommandError:
    reply = CommandError(text)
    reply.__cause__ = error
    return reply


def outage_of(reply: Reply) -> TimedOut | Unavailable | None:
    """Return the cause of a reply that says that the cluster has not served a command in time, and otherwise None."""
    cause = reply.__cause__ if type(reply) is CommandError else None
    return cause if isinstance(cause, TimedOut | Unavailable) else None


def partly_executed(done: str, failure: Reply) -> CommandError:
    """Return the reply to a command that has failed after a write. Neither a hold nor a client may repeat it."""
    reply = CommandError(f"UNKNOWN {done}: {failure}")
    outage = outage_of(failure)
    if outage is not None:
        outage.outcome_unknown = True
        reply.__cause__ = outage
    return reply


def is_lost_result(error: ZkvError) -> bool:
    """Return whether a request was repeated after its node had dropped the result. That is an early TimedOut."""
    return RESULT_LOST[wire.OVERTAKEN] in str(error)


def reply_to(error: ZkvError) -> CommandError:
    """Return the reply for an error of the client. Only UNKNOWN leaves open whether the command has taken effect."""
    if error.outcome_unknown:
        return _caused_by(error, f"UNKNOWN the command may or may not have been executed: {error}")
    if isinstance(error, WrongType):
        return CommandError(WRONG_TYPE)
    if isinstance(error, TimedOut | Unavailable):
        return _caused_by(error, f"TRYAGAIN the command was not executed: {error}".replace(_PYTHON_ADVICE, ""))
    if isinstance(error, OutOfMemory):
        return CommandError(f"OOM command not allowed: {error}")
    if isinstance(error, AccessDenied):
        return CommandError(NO_AUTH if is_rejected_secret(error) else f"NOPERM {error.args[0]}")
    return CommandError(f"ERR {error}")


def reply_to_exec(error: ZkvError, commands: int) -> CommandError:
    """Return the reply for an EXEC of so many commands that has failed as a whole."""
    if isinstance(error, TooLarge) and not error.outcome_unknown:
        is_one_command = type(error) is CommandTooLarge or commands == 1
        if not is_one_command:
            return CommandError(f"ERR {error} ({_BULK_LOAD})")
    if isinstance(error, TimedOut) and not error.outcome_unknown and commands >= LONG_EXEC_COMMANDS:
        return _caused_by(
            error, f"{reply_to(error)} ({commands:,} commands may be too many for one EXEC; {_BULK_LOAD})"
        )
    return reply_to(error)
