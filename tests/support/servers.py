"""The flags with which a test's own node or manager does without a secret or a data directory."""

from __future__ import annotations

from collections.abc import Sequence

_STORES = {"--data-dir", "--state-dir", "--state"}


def permissions(server: str, arguments: Sequence[object]) -> list[str]:
    """Return the flags that let `zkv node` or `zkv manager` start with these arguments; none for other commands.

    A test of the refusals themselves must build its command line without this function.
    """
    given = {str(argument).partition("=")[0] for argument in arguments}
    if server not in ("node", "manager"):
        return []
    if given & _STORES:
        return [] if given & {"--secret", "--insecure"} else ["--insecure"]
    return ["--in-memory"] if server == "node" and "--in-memory" not in given else []


def permitted(command: Sequence[str]) -> list[str]:
    """Return a command line with its `permissions`, if it runs the module of a node or a manager."""
    for server in ("node", "manager"):
        if f"zkv.cli.{server}" in command:
            return [*command, *permissions(server, command)]
    return list(command)
