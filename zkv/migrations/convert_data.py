"""The program with which the leading manager converts a cluster's old data (`zkv.runtime.manager.conversion`).

Its arguments are the manager's endpoint and the path of the secret, which is empty if there is none. It exits with
status 0 once everything is converted. Otherwise it prints the reason, and the manager runs it again later.
"""

from __future__ import annotations

import os
import sys
import threading
from typing import Final

from zkv.client import Client
from zkv.errors import ZkvError
from zkv.migrations.old_jobs import convert_cluster

TIMEOUT_S: Final = 30.0
"""For each call. It outlasts a failover, such as those of a rolling upgrade."""
REASON_CHARS: Final = 800
"""The manager reads the reason only after the exit, so it must fit into a pipe."""


def main(endpoint: str, secret: str) -> int:
    """Convert the cluster, and return the exit status."""
    threading.Thread(target=_exit_with_manager, daemon=True).start()
    try:
        with Client(endpoint, secret=secret, timeout_s=TIMEOUT_S) as client:
            convert_cluster(client)
    except (ZkvError, OSError) as error:
        sys.stdout.write(str(error)[:REASON_CHARS])
        return 1
    return 0


def _exit_with_manager() -> None:
    """Exit when the manager's end of the standard input is closed. An interrupted conversion loses nothing."""
    os.read(0, 1)
    os._exit(1)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
