"""The errors that the commands on consumer groups share."""

from __future__ import annotations

from zkv.gateway.failures import quoted
from zkv.gateway.resp.replies import CommandError


def no_key_or_group(key: bytes, group: bytes, where: str = "") -> CommandError:
    """Return the error of a command that does not tell a missing stream from a missing group."""
    return CommandError(f"NOGROUP No such key '{quoted(key)}' or consumer group '{quoted(group)}'{where}")


def no_group(key: bytes, group: bytes) -> CommandError:
    """Return the error for a stream that exists and lacks a group."""
    return CommandError(f"NOGROUP No such consumer group '{quoted(group)}' for key name '{quoted(key)}'")


def bad_subcommand(name: str, subcommand: str) -> CommandError:
    """Return the error for invalid options of XGROUP or XINFO."""
    return CommandError(f"ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {name} HELP.")
