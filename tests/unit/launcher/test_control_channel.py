"""The control socket with callers that are many, slow, silent or gone, and at the launcher's exit."""

import asyncio
import gc
import json
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from threading import Barrier

import pytest

from zkv.errors import NotRunning
from zkv.launcher.control import channel
from zkv.launcher.control.channel import ControlServer, call
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.runtime.client.discovery import address_of

WAIT_S = 30.0
CALLERS = 100
LARGE = "x" * 4_000_000
"""More than the buffer of a socket holds."""


class Launcher:
    """Echoes each request, except that it keeps the replies to "wait" in `waiting`."""

    def __init__(self, path, stack):
        self._stack = stack
        self.run_dir = RunDir(path)
        self.pool = stack.enter_context(ThreadPoolExecutor(CALLERS))
        self.loop = stack.enter_context(closing(Loop()))
        self.server = ControlServer(self.loop, self.run_dir, self._handle)
        self.waiting = []

    def _handle(self, request, reply):
        if request["do"] == "wait":
            self.waiting.append(reply)
        else:
            reply.ok(**request)

    def connect(self, data):
        connection = self._stack.enter_context(socket.socket(socket.AF_UNIX))
        connection.settimeout(WAIT_S)
        with address_of(str(self.run_dir.socket)) as address:
            connection.connect(address)
        connection.sendall(data)
        return connection

    def run_until(self, holds):
        deadline = self.loop.call_later(WAIT_S, lambda: pytest.fail("the condition was never met"))
        while not holds():
            self.loop.call_later(0.001, lambda: None)
            self.loop.run_once()
        deadline.cancel()

    def result_of(self, function, *arguments):
        future = self.pool.submit(function, *arguments)
        self.run_until(future.done)
        return future.result()

    def take_reply(self):
        self.run_until(lambda: self.waiting)
        return self.waiting.pop()

    def answers(self):
        return self.result_of(call, self.run_dir, {"do": "echo"}) == {"do": "echo"}


@pytest.fixture
def launcher(tmp_path, caplog):
    with ExitStack() as stack:
        yield Launcher(tmp_path, stack)
    assert caplog.get_records("call") + caplog.records == []  # asyncio logs the failures of tasks


def read_to_end(connection):
    with connection.makefile("rb") as file, suppress(ConnectionResetError):
        return file.read()
    return b""


def read_reply(connection):
    with connection.makefile("rb") as file:
        return json.loads(file.readline())


def descriptors():
    return len(os.listdir("/dev/fd"))


def test_hundred_callers_at_once_get_their_own_replies(launcher):
    together = Barrier(CALLERS)

    def ask(number):
        together.wait(WAIT_S)
        return call(launcher.run_dir, {"do": number}, timeout_s=WAIT_S)

    futures = [launcher.pool.submit(ask, number) for number in range(CALLERS)]
    launcher.run_until(lambda: all(future.done() for future in futures))
    assert [future.result() for future in futures] == [{"do": number} for number in range(CALLERS)]


def test_hundred_callers_can_connect_while_the_launcher_is_busy(launcher):
    connections = [launcher.connect(b'{"do": %d}\n' % number) for number in range(CALLERS)]
    replies = launcher.result_of(list, map(read_reply, connections))
    assert replies == [{"ok": True, "do": number} for number in range(CALLERS)]


def test_slow_caller_delays_nobody_and_only_its_first_line_counts(launcher):
    slow = launcher.connect(b"")
    for piece in (b'{"do": ', b'"wait"}', b'\n{"do": "wait"}\n'):
        assert launcher.answers()
        slow.sendall(piece)
    assert launcher.answers()
    (reply,) = launcher.waiting
    reply.ok()
    reply.error("too late")
    slow.shutdown(socket.SHUT_WR)
    assert launcher.result_of(read_to_end, slow) == b'{"ok": true}\n'


@pytest.mark.extended
def test_waiting_caller_survives_a_garbage_collection(launcher):
    connection = launcher.connect(b'{"do": "wait"}\n')
    reply = launcher.take_reply()
    gc.collect()
    reply.ok()
    assert launcher.result_of(read_reply, connection) == {"ok": True}


def test_longest_request_is_answered(launcher):
    connection = launcher.connect(b"")
    launcher.result_of(connection.sendall, b'{"do": 1}'.ljust(65535) + b"\n")
    assert launcher.result_of(read_reply, connection) == {"ok": True, "do": 1}


@pytest.mark.parametrize("end", [b"", b"\n"])
def test_longer_request_closes_the_connection(launcher, end):
    connection = launcher.connect(b"")
    launcher.result_of(connection.sendall, b'{"do": "wait"}'.ljust(65537) + end)
    assert launcher.result_of(read_to_end, connection) == b""
    assert launcher.waiting == []


def test_deeply_nested_request_is_refused(launcher):
    connection = launcher.connect(b"")
    launcher.result_of(connection.sendall, b"[" * 60_000 + b"\n")
    assert launcher.result_of(read_reply, connection)["exit_status"] == 2


@pytest.mark.parametrize(("data", "executed"), [(b"", 0), (b'{"do": "wait"}', 0), (b'{"do": "wait"}\n', 1)])
def test_caller_that_has_left_holds_no_descriptor_and_its_whole_request_is_executed(launcher, data, executed):
    before = descriptors()
    launcher.connect(data).close()
    assert launcher.answers()
    launcher.run_until(lambda: descriptors() <= before)
    assert len(launcher.waiting) == executed
    for reply in launcher.waiting:
        reply.ok()
    assert launcher.answers()


def test_caller_that_leaves_in_the_middle_of_its_reply_holds_no_descriptor(launcher):
    before = descriptors()
    with launcher.connect(b'{"do": "wait"}\n'):
        launcher.take_reply().ok(text=LARGE)
    launcher.run_until(lambda: descriptors() <= before)
    assert launcher.answers()


def test_caller_that_never_reads_delays_nobody_and_does_not_prevent_the_exit(launcher, monkeypatch):
    monkeypatch.setattr(channel, "_SEND_TIMEOUT_S", 0.01)
    deaf = launcher.connect(b'{"do": "wait"}\n')
    launcher.take_reply().ok(text=LARGE)
    assert launcher.answers()
    launcher.loop.close()
    assert 0 < len(read_to_end(deaf)) < len(LARGE)


def test_last_reply_is_sent_whole_before_the_exit(launcher, monkeypatch):
    monkeypatch.setattr(channel, "_SEND_TIMEOUT_S", WAIT_S)
    future = launcher.pool.submit(call, launcher.run_dir, {"do": "wait"}, timeout_s=WAIT_S, until_gone=True)
    launcher.take_reply().ok(text=LARGE)
    assert launcher.answers()
    assert not future.done()
    launcher.loop.close()
    assert future.result() == {"text": LARGE}


def test_exit_closes_all_connections_and_runs_no_further_request_or_callback(launcher):
    silent = launcher.connect(b"")
    late = launcher.connect(b"")
    assert launcher.answers()
    late.sendall(b'{"do": "wait"}\n')
    queued = launcher.connect(b'{"do": "wait"}\n')
    launcher.loop.post(lambda: launcher.waiting.append("callback"))
    launcher.loop.close()
    assert [read_to_end(connection) for connection in (silent, late, queued)] == [b""] * 3
    assert launcher.waiting == []
    with pytest.raises(NotRunning):
        call(launcher.run_dir, {"do": "echo"})


def test_deleted_socket_is_replaced_and_its_callers_still_get_their_replies(launcher):
    connection = launcher.connect(b'{"do": "wait"}\n')
    reply = launcher.take_reply()
    before = descriptors()
    launcher.run_dir.socket.unlink()
    launcher.server.repair()
    assert launcher.run_dir.socket.stat().st_mode & 0o777 == 0o600
    assert launcher.answers()
    launcher.run_until(lambda: descriptors() <= before)
    reply.ok()
    assert launcher.result_of(read_reply, connection) == {"ok": True}


def test_program_can_call_from_its_own_event_loop(launcher):
    async def program():
        return call(launcher.run_dir, {"do": "echo"})

    assert launcher.result_of(asyncio.run, program()) == {"do": "echo"}


@pytest.mark.extended
def test_command_that_calls_the_launcher_does_not_import_asyncio():
    code = "import sys, zkv.cli.launch, zkv.launcher.control.channel; sys.exit('asyncio' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False, timeout=WAIT_S).returncode == 0
