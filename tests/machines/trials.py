"""Deploy zkv on three guests in both ways of docs/operating/deploy.md, and disturb the machines beside a writer.

Only `make test-machines` runs this file. The guests know each other by name, and have a firewall and a secret.
"""

import itertools
import re
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path

import pytest

from tests.machines.guests import IMAGE, LIMIT_S, SSH_OPTIONS, Guest, wait_until
from zkv import Client, ZkvError
from zkv.runtime.client.admin_link import AdminLink

NAMES = ("alpha", "beta", "gamma")
MANUAL = (Path(__file__).parents[2] / "docs/operating/deploy.md").read_text(encoding="utf-8")
SETTINGS = {
    "shards": 16,
    "heartbeat_ms": 1000,
    "suspect_ms": 6000,
    "dead_ms": 12_000,
    "lease_ms": 9000,
    "round_trip_ms": 1500,
}
"""Emulated processors need long timers."""
CALL_S = 10
"""This is less than `dead_ms`, so a call fails if a node leaves without a handover."""
PAUSE_S = 30
HOUR_S = 3600


def zkv(*arguments):
    return subprocess.check_output([sys.executable, "-m", "zkv", *arguments], text=True, timeout=2 * LIMIT_S)


@contextmanager
def systemd(guests):
    """Take the numbered steps of the manual. `build-image` has run the commands before them."""
    lines = " ".join(f"ZKV_{name.upper()}={value}" for name, value in SETTINGS.items())
    guests["alpha"].run(f"printf '%s\\n' {lines} >> /etc/zkv/manager.env; systemctl enable --now zkv-manager")
    script = (
        "sed -i s/manager.example.com/alpha/ /etc/zkv/node.env; echo ZKV_NODE_DURABILITY=disk >> /etc/zkv/node.env;"
        "systemctl enable --now zkv-node@$(hostname); sync"
    )
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda guest: guest.run(script), guests.values()))
    yield "tcp://alpha:5550"


@contextmanager
def ssh(guests):
    """Run the manual's command for hosts with a firewall. The launcher runs outside the guests."""
    Path("hosts").write_text("".join(f"ada@{name}\n" for name in guests), encoding="utf-8")
    command = re.search(r"zkv (start --on ssh:hosts.*)", MANUAL)[1].split()
    command += re.search(r"add `(--heartbeat-port[^`]*)`", MANUAL)[1].split()
    command += [f"--{name.replace('_', '-')}={value}" for name, value in SETTINGS.items()]
    zkv(*command, "--durability=disk", f"--secret={IMAGE / 'cluster.secret'}", f"--options={' '.join(SSH_OPTIONS)}")
    yield re.search(r"ZKV_MANAGER='?([^'\n]+)", zkv("launch", "env"))[1]
    zkv("stop", "--yes")


class Cluster:
    """A cluster on the guests, and the writes that it has acknowledged to one long-lived client."""

    def __init__(self, guests, link, kv):
        self.guests, self.link, self.kv = guests, link, kv
        self._numbers = itertools.count()
        self._acknowledged = {}

    def is_healthy(self):
        try:
            status = self.link.status()
        except ZkvError:
            return False
        serving = [node for node in status["nodes"] if node["state"] == "up" and node["primaries"]]
        return status["health"] == "healthy" and len(serving) == len(NAMES)

    @contextmanager
    def writing(self):
        """Write until the cluster is healthy after the block, and check all writes so far. Yield the errors."""
        stop, errors = threading.Event(), []
        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(self._write, stop, errors)
            try:
                self._wait_for_writes()
                yield errors
                self._wait_for_writes()
                wait_until(self.is_healthy, "the cluster is healthy")
            finally:
                stop.set()
                writer.result()
        keys = list(self._acknowledged)
        assert dict(zip(keys, self.kv.mget(keys, timeout_s=120), strict=True)) == self._acknowledged
        sys.stdout.write(f"{len(keys)} acknowledged writes so far; {len(errors)} calls have failed\n")

    def _write(self, stop, errors):
        while not stop.wait(0.2):
            number = next(self._numbers)
            try:
                self.kv.put(f"key{number}", number, ttl_s=2 * HOUR_S if number % 2 else None)
                self._acknowledged[f"key{number}"] = number
            except ZkvError as error:
                errors.append(f"{time.strftime('%T')} {error!r}")
                if len(errors) <= 10:
                    sys.stdout.write(f"{errors[-1]}\n")

    def _wait_for_writes(self):
        wanted = len(self._acknowledged) + 20
        wait_until(lambda: len(self._acknowledged) >= wanted, "writes succeed")

    def clock_spread_ms(self):
        """Return by how much the nodes' clocks differ at least, judging by the ids that they give to stream entries."""
        lowest, highest = [], []
        for number in itertools.islice(self._numbers, 40):
            sent_ms = 1000 * time.monotonic()
            stamp_ms = int(self.kv.stream(f"stream{number}").add({"number": number}).split("-")[0])
            lowest.append(stamp_ms - 1000 * time.monotonic())
            highest.append(stamp_ms - sent_ms)
        return max(lowest) - min(highest)


@pytest.fixture(scope="module", params=[systemd, ssh])
def cluster(request, tmp_path_factory):
    assert set(NAMES) < {name for _, name in socket.if_nameindex()}, "run this file with `make test-machines`"
    with ExitStack() as stack:
        directory = tmp_path_factory.mktemp(request.param.__name__, numbered=False)
        stack.enter_context(chdir(directory))
        environment = stack.enter_context(pytest.MonkeyPatch.context())
        environment.setenv("HOME", str(directory))
        environment.setenv("ZKV_SECRET_FILE", str(IMAGE / "cluster.secret"))
        guests = {name: Guest(name) for name in NAMES}
        for guest in guests.values():
            stack.callback(guest.cut_power)
        for guest in guests.values():
            guest.wait_for_boot()
        manager = stack.enter_context(request.param(guests))
        link = stack.enter_context(AdminLink(manager, timeout_s=CALL_S))
        cluster = Cluster(guests, link, stack.enter_context(Client(manager, timeout_s=CALL_S)))
        wait_until(cluster.is_healthy, "the cluster has formed")
        yield cluster


def test_cluster_needs_only_the_ports_of_the_manual(cluster):
    with cluster.writing() as errors:
        assert "blocked_ports" not in cluster.link.status()
    assert errors == []


@pytest.mark.parametrize("name", NAMES)
def test_reboot_fails_no_call(cluster, name):
    with cluster.writing() as errors:
        cluster.guests[name].run("systemctl reboot", check=False)
        cluster.guests[name].wait_for_boot()
    assert errors == []


@pytest.mark.parametrize("name", ["gamma", "alpha"])
def test_nodes_agree_on_the_time_after_a_pause(cluster, name):
    with cluster.writing():
        cluster.guests[name].pause(PAUSE_S)
        cluster.guests[name].correct_date()
    assert cluster.clock_spread_ms() < 2 * SETTINGS["round_trip_ms"]


@pytest.mark.parametrize(("names", "date_error_s"), [(["alpha"], 3 * HOUR_S), (NAMES, -3 * HOUR_S)], ids=["one", "all"])
def test_power_cut_and_a_boot_with_a_wrong_date_lose_no_write(cluster, names, date_error_s):
    guests = [cluster.guests[name] for name in names]
    with cluster.writing():
        for guest in guests:
            guest.cut_power()
        for guest in guests:
            guest.power_on(date_error_s)
        for guest in guests:
            guest.wait_for_boot()
    with cluster.writing():
        for guest in guests:
            guest.correct_date()
