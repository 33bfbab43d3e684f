"""Make the system calls of an event loop in another thread, because each of them may wait for a stalled disk."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from queue import SimpleQueue


class DiskThread:
    """Runs one piece of work at a time. Only the event loop may call the methods."""

    def __init__(self, name: str) -> None:
        self._requests: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._error: BaseException | None = None
        self.is_busy = False
        """Whether `start` has been called, and `finish` has not."""
        self.fd, self._wakeup_fd = os.pipe()
        """`fd` is readable from the end of the work until `finish`."""
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self, work: Callable[[], None]) -> None:
        """Have the thread call `work`."""
        assert not self.is_busy, "the earlier work must be finished first"
        self.is_busy = True
        if self._thread.ident is None:
            self._thread.start()
        self._requests.put(work)

    def finish(self) -> None:
        """Wait for the end of the work, and raise its exception if it had one."""
        os.read(self.fd, 1)
        self.is_busy = False
        error = self._error
        if error is not None:
            self._error = None
            raise error

    def close(self) -> None:
        """Wait for the work in progress, and end the thread."""
        if self._thread.ident is not None:
            self._requests.put(None)
            self._thread.join()
        os.close(self.fd)
        os.close(self._wakeup_fd)

    def _run(self) -> None:
        while (work := self._requests.get()) is not None:
            try:
                work()
            except BaseException as error:  # noqa: BLE001 (`finish` raises it)
                self._error = error
            os.write(self._wakeup_fd, b"!")
