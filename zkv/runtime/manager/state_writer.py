"""Write the pages of a single manager in order, and in another thread if nothing has to wait for them."""

from __future__ import annotations

import logging
from functools import partial

from zkv.core.manager.state.pages import Pages
from zkv.runtime.files.disk_thread import DiskThread
from zkv.runtime.files.disk_watchdog import DiskWatchdog
from zkv.runtime.manager.stores.interface import StoreUnavailable
from zkv.runtime.manager.stores.sqlite import Sqlite

logger = logging.getLogger("zkv.manager")


class StateWriter:
    """The only writer of `store`. Its methods raise StoreUnavailable, after which only `close` may be called."""

    def __init__(self, store: Sqlite, watchdog: DiskWatchdog) -> None:
        self._store = store
        self._watchdog = watchdog
        self._version = store.read()[0]
        self._thread = DiskThread("manager-state")
        self.fd = self._thread.fd
        """Readable when `finish` need not wait."""
        self._pages: dict[str, bytes] = {}
        """The pages whose write has not begun. A page replaces its earlier body, so a long stall takes no memory."""
        self._added_event = 0
        self._written_event = 0
        """The newest event of the last write that has begun."""
        self.stored_event = 0
        """The number of the newest event that this writer has stored, or 0."""

    def add(self, pages: Pages, last_event: int = 0) -> None:
        """Include `pages` in the next write. `last_event` is the number of their newest new event, if they have one."""
        self._pages |= pages
        self._added_event = max(self._added_event, last_event)

    def start(self) -> None:
        """Begin to write the added pages in the thread, unless it is busy."""
        if self._pages and not self._thread.is_busy:
            self._thread.start(partial(self._swap, self._take_pages()))

    def finish(self) -> None:
        """Wait for the thread's write, if there is one. A failure is only logged if no event is lost."""
        if not self._thread.is_busy:
            return
        try:
            self._thread.finish()
        except StoreUnavailable as error:
            if self._written_event != self.stored_event:
                self._pages = {}
                raise
            logger.warning("%s", error)
        self.stored_event = self._written_event

    def flush(self) -> None:
        """Return when all added pages are durable."""
        self.finish()
        if self._pages:
            self._swap(self._take_pages())
            self.stored_event = self._written_event

    def _take_pages(self) -> Pages:
        pages = self._pages
        self._pages = {}
        self._written_event = self._added_event
        return pages

    def _swap(self, pages: Pages) -> None:
        with self._watchdog.writes:
            version = self._store.swap(self._version, pages)
        assert version is not None, "the file lock excludes other writers"
        self._version = version

    def close(self) -> None:
        """Write the remaining pages if that is possible, and end the thread."""
        try:
            self.flush()
        except StoreUnavailable as error:
            logger.warning("%s", error)
        finally:
            self._thread.close()
