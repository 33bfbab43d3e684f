"""A pytest plugin that finds timing races: `--stall SEED` stops one process for two seconds during each test.

The process is the one that runs the test, or one of its descendants. The moment is a random fraction of the time that
the test took in the last run with this option, or a guess in the first run. The report of a failure names both.

It needs Linux. In an interactive shell, add `-n 1`, because the shell treats a stopped pytest as a suspended job.
"""

import hashlib
import json
import os
import random
import select
import subprocess
import sys
import time
from pathlib import Path

import pytest

STALL_S = 2.0
STALLER = Path(__file__).with_name("staller.py")


def pytest_addoption(parser):
    parser.addoption("--stall", metavar="SEED", help="stop a random process for two seconds during each test")
    parser.addoption(
        "--stall-at", metavar="SECONDS", type=float, help="with --stall: the moment, instead of a random one"
    )


def pytest_configure(config):
    if config.getoption("--stall") is not None:
        config.pluginmanager.register(Stalls(config))


class Stalls:
    """The hooks, which direct a process that runs `staller.py`. A stopped process could not continue itself."""

    def __init__(self, config):
        self._config = config
        self._stall = None
        # With an empty environment, the checks for leftover processes do not take it for a process of a test.
        command = [sys.executable, "-I", "-S", STALLER, str(os.getpid())]
        self._staller = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, env={}, start_new_session=True
        )
        self._staller.wait()  # it forks, and so is not one of our descendants

    def pytest_unconfigure(self):
        self._staller.stdin.close()
        self._staller.stdout.close()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        cache = getattr(self._config, "cache", None)
        key = f"stall/{hashlib.sha256(item.nodeid.encode()).hexdigest()[:16]}"
        chance = random.Random(f"{self._config.getoption('--stall')} {item.nodeid}")
        seed, fraction = chance.random(), chance.random()
        duration_s = cache and cache.get(key, None)
        at_s = self._config.getoption("--stall-at")
        if at_s is None:
            at_s = duration_s * fraction if duration_s else 0.005 * 400**fraction  # from 5 ms to 2 s
        self._stall, start_s = None, time.monotonic()
        self._send({"start_s": start_s, "at_s": at_s, "for_s": STALL_S, "seed": seed})
        try:
            return (yield)
        finally:
            self._send("end")
            while (message := self._receive()) != "ended":
                self._stall = message
            elapsed_s = time.monotonic() - start_s
            if cache:
                cache.set(key, elapsed_s - STALL_S if self._stall and elapsed_s > STALL_S + at_s else elapsed_s)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        if select.select([self._staller.stdout], [], [], 0)[0]:
            self._stall = self._receive()
        if report.failed:
            report.sections.append(("stall", self._stall or "no process has been stalled"))
        return report

    def _send(self, message):
        self._staller.stdin.write(f"{json.dumps(message)}\n".encode())

    def _receive(self):
        return self._staller.stdout.readline().decode().strip() or "ended"
