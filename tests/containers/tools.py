"""Podman, Compose and the application, as the trials use them inside `tests/containers/engine`."""

import json
import re
import shlex
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

from tests.docs.pages import blocks_in

ROOT = Path(__file__).parents[2]
LIMIT_S = 180


def run(*command, status=0):
    """Run a command and return its result. It must exit with `status`, unless that is None."""
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=LIMIT_S)
    assert status in (None, result.returncode), f"{command}: {result.returncode}\n{result.stdout}{result.stderr}"
    return result


def podman(*arguments):
    return run("podman", *arguments).stdout.strip()


def inspect(name):
    return json.loads(podman("inspect", name))[0]


def wait_until(holds, what):
    deadline_s = time.monotonic() + LIMIT_S
    while not holds():
        assert time.monotonic() < deadline_s, f"never happened: {what}"
        time.sleep(0.2)


def is_healthy(container):
    return run("podman", "healthcheck", "run", container, status=None).returncode == 0


def wait_until_healthy(container):
    def runs_and_is_healthy():
        assert inspect(container)["State"]["Running"], f"{container} has exited"
        return is_healthy(container)

    wait_until(runs_and_is_healthy, f"{container} is healthy")


def manual_blocks(heading):
    """Return the blocks of code in a section of the manual's page on containers."""
    page = (ROOT / "docs/operating/containers.md").read_text()
    return blocks_in(re.search(rf"^## {heading}\n(.*?)(?=^## |\Z)", page, re.MULTILINE | re.DOTALL)[1])


def manual_commands(heading, number):
    return [command for _, command, _ in manual_blocks(heading)[number].commands]


class Project:
    """A shipped Compose file, and optionally one that overrides it."""

    def __init__(self, name, file, *overrides):
        self.name = name
        self._flags = [f"--file={path}" for path in (ROOT / "launch/containers" / file, *overrides)]

    def __call__(self, *arguments):
        print(f"\n{time.strftime('%X')} compose {' '.join(arguments)}", end=" ", flush=True)
        return run("docker-compose", "--progress=quiet", *self._flags, *arguments).stdout

    def shell(self, directory, *commands, status=0):
        """Run commands of the manual, in which `docker compose` means this project. Return the last one's result."""
        docker = f'docker() {{ shift; docker-compose --progress=quiet {shlex.join(self._flags)} "$@"; }}'
        for command in commands:
            print(f"\n{time.strftime('%X')} {command}", end=" ", flush=True)
            result = run("bash", "-ec", f"cd {shlex.quote(str(directory))}; {docker}; {command}", status=status)
        return result

    def container(self, service):
        return f"{self.name}-{service}-1"

    def timed(self, *arguments):
        started_s = time.monotonic()
        self(*arguments)
        print(f"took {time.monotonic() - started_s:.1f} s", end=" ")

    def stop(self):
        """Stop all services, each of which must exit by itself and with 0."""
        self.timed("stop")
        for container in self("ps", "--all", "--quiet").split():
            found = inspect(container)
            assert found["State"]["ExitCode"] == 0, found["Name"]


class Application:
    """`application.py` in containers that have the given options of `podman run`."""

    CLIENTS = ("zkv", "redis")

    def __init__(self, directory, *options):
        (wheel,) = (ROOT / "build/containers/wheels").glob("redis-*.whl")
        self._output = directory / "acknowledged"
        self._command = ["podman", "run", "--rm", "--no-healthcheck", *options]
        self._command += [f"--volume={wheel}:/redis.whl:ro", "--env=PYTHONPATH=/redis.whl"]
        self._command += [f"--volume={Path(__file__).with_name('application.py')}:/application.py:ro"]

    @contextmanager
    def writing(self):
        command = [*self._command, "--name=writer", "zkv", "python", "/application.py", "write"]
        with self._output.open("w") as output:
            self._writer = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output)
        try:
            self.wait_for_writes()
            yield
        finally:
            run("podman", "kill", "writer", status=None)
            self._writer.wait(LIMIT_S)

    def acknowledged(self, client):
        return self._output.read_text().split().count(client)

    def failures(self, client):
        return self._output.read_text().split().count(f"failed:{client}")

    def wait_for_writes(self):
        for client in self.CLIENTS:
            goal = self.acknowledged(client) + 20

            def has_written(client=client, goal=goal):
                assert self._writer.poll() is None, "the application has exited"
                return self.acknowledged(client) >= goal

            wait_until(has_written, f"the {client} client writes")

    def assert_nothing_is_lost(self):
        for client in self.CLIENTS:
            count = str(self.acknowledged(client))
            assert run(*self._command, "zkv", "python", "/application.py", "read", client, count).stdout == "[]\n"
