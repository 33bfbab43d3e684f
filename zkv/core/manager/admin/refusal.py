"""Define the error with which the manager refuses an operator's command."""

from __future__ import annotations


class CommandRefused(Exception):
    """The command cannot be executed. The message says in one line why, and what to do instead."""
