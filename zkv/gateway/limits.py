"""The limits of a gateway. docs/guide/gateway.md lists them."""

from __future__ import annotations

from typing import Final

from zkv.core.limits import KIB, MIB

DEADLINE_S: Final = 3.0
"""The time for one command. It must be shorter than the timeouts of clients: redis-py resends a command after 5 s."""
DATABASES: Final = 16
CONNECTIONS: Final = 10_000
REQUEST_BYTES: Final = 64 * MIB
REQUEST_ARGUMENTS: Final = 1024 * 1024
UNAUTHENTICATED_BYTES: Final = 16 * KIB
UNAUTHENTICATED_ARGUMENTS: Final = 10
LINE_BYTES: Final = 64 * KIB
"""The length of an inline command."""
BACKLOG_BYTES: Final = 1 * MIB
"""Input behind a command that is being executed. Beyond it, the gateway stops reading from the connection."""
UNREAD_BYTES: Final = 128 * MIB
"""Replies that a client has not read. Beyond it, the connection is closed."""
RUN_COMMANDS: Final = 512
"""Commands of a pipeline that are executed together."""
DIRECT_ARGUMENTS: Final = 500
DIRECT_BYTES: Final = 512 * KIB
"""Up to these sizes, the client sends any write to a collection as one request, which makes it atomic."""
QUEUED_BYTES: Final = 16 * MIB
"""The commands between MULTI and EXEC. The limits of a transaction are lower, but are checked only by EXEC."""
ARGUMENT_OVERHEAD_BYTES: Final = 48
"""What an argument costs in memory, besides its bytes."""
