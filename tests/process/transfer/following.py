"""Runs `zkv import --follow` as a process, and a Redis that can be restarted."""

import json
import signal
import subprocess

import redis

from tests.process.support import WAIT_S, command, environment
from tests.support.processes import Children, free_ports
from tests.support.services import until


class Follow:
    """The command with --json. Its events are read from a file, so that it never waits for the test."""

    def __init__(self, kv, url, options, file, *, json_=True):
        self._file = file
        words = command("client", "import", url, "--follow", *options, *(["--json"] if json_ else []))
        with file.open("w") as output, file.with_suffix(".err").open("w") as errors:
            self.process = subprocess.Popen(
                words,
                env=environment(ZKV_MANAGER=kv.manager, ZKV_TIMEOUT="30"),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )

    @property
    def output(self):
        return self._file.read_text()

    @property
    def errors(self):
        return self._file.with_suffix(".err").read_text()

    def events(self, kind=None):
        events = map(json.loads, self.output.split("\n")[:-1])
        return [event for event in events if kind in (None, event["event"])]

    def until(self, holds, what):
        def holds_while_running():
            has_ended = self.process.poll() is not None
            result = holds()
            assert result or not has_ended, self.errors
            return result

        return until(holds_while_running, what)

    def reaches(self, phase, *, after=0):
        """Wait for a report of progress in a phase, ignoring the first reports. Return the number of all so far."""
        self.until(lambda: any(event["phase"] == phase for event in self.events("progress")[after:]), phase)
        return len(self.events("progress"))

    def ends(self, status, wait_s=WAIT_S):
        """Return the last event."""
        assert self.process.wait(wait_s) == status, self.errors + self.output
        assert "Traceback" not in self.errors
        return self.events("end")[-1]

    def finish(self, status=0, number=signal.SIGINT, wait_s=WAIT_S):
        self.process.send_signal(number)
        return self.ends(status, wait_s)


class RestartableRedis(redis.Redis):
    """A client that owns its server, whose data lasts only if it is saved."""

    def __init__(self, directory):
        (self.port,) = free_ports(1)
        super().__init__("127.0.0.1", self.port, protocol=2)
        self._directory = directory
        self._children = Children()
        self.start()

    def start(self):
        words = ["redis-server", "--bind", "127.0.0.1", "--port", str(self.port), "--save", ""]
        self.process = self._children.start_listening("redis", [*words, "--dir", str(self._directory)], self.port)

    def restart(self):
        self.process.kill()
        self.process.wait()
        self.connection_pool.disconnect()
        self.start()

    def stop(self):
        self.close()
        self.process.send_signal(signal.SIGCONT)
        self._children.close()
