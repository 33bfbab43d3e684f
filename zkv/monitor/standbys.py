"""Find out whether a manager that shares its state has a standby.

The leader does not know that, so the standbys are asked. This has a thread of its own, because it waits for managers
that have exited.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from zkv.errors import ZkvError
from zkv.monitor.observer import Observer
from zkv.runtime.client.admin_link import AdminLink

POLL_S: Final = 3.0


class StandbyMonitor:
    """Publishes `lacks_standby`, which any thread may read. It sends nothing unless the manager was elected."""

    def __init__(self, observer: Observer, connect: Callable[[], AdminLink]) -> None:
        self._observer = observer
        self._connect = connect
        self.lacks_standby = False

    def run(self) -> None:
        """Poll until the process exits."""
        while "leader" not in self._observer.view.status:
            time.sleep(POLL_S / 10)
        with self._connect() as link:
            while True:
                status = self._observer.view.status
                with suppress(ZkvError):
                    self.lacks_standby = "leader" in status and not link.standbys(status).running
                time.sleep(POLL_S)
