"""A log on a stalled disk does not block the node's loop."""

import logging
import threading

from zkv.runtime.node.background_log import logging_in_background


def test_records_wait_for_a_blocked_handler_and_are_all_written_at_the_end(monkeypatch):
    is_released, written = threading.Event(), []

    class StalledHandler(logging.Handler):
        def emit(self, record):
            assert is_released.wait(60)
            written.append(record.getMessage())

    monkeypatch.setattr(logging.root, "handlers", [StalledHandler()])
    with logging_in_background():
        for text in ("one", "two"):
            logging.getLogger("zkv.node").error("%s", text)
        assert written == []
        is_released.set()
    assert written == ["one", "two"]
