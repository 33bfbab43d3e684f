"""A probe does not take a process that has just resumed for another program."""

import socket
from concurrent.futures import ThreadPoolExecutor

from zkv.runtime.transport import diagnose


def test_process_that_rejects_the_ping_but_then_greets_may_be_running(monkeypatch):
    def resume(listener):
        with listener.accept()[0] as first:
            assert first.recv(len(diagnose.PING)) == diagnose.PING
            monkeypatch.setattr(diagnose, "GREETING_S", 20.0)
        with listener.accept()[0] as second:
            second.sendall(diagnose.GREETING)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(20)
        pool.submit(resume, listener)
        assert diagnose.diagnose(f"tcp://127.0.0.1:{listener.getsockname()[1]}", None).why is None
        socket.create_connection(listener.getsockname()).close()  # ends the thread if the probe has timed out instead
