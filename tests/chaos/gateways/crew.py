"""Run the gateways of a chaos test and their Redis clients, and kill both."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import ClassVar, Final, Self

from tests.chaos.bank import CLEANUP_S
from tests.chaos.crews.crew import Crew
from tests.chaos.crews.member import MemberJob
from tests.chaos.gateways.access import Access
from tests.chaos.gateways.caller import CLUSTER_KEY, NAMESPACE, NAMESPACES, OTHER_CLUSTER, RedisCaller, RedisJob
from tests.chaos.gateways.connection import GatewayAddress
from tests.chaos.gateways.consumer import TARGETS, RedisConsumer
from tests.chaos.gateways.member import RedisMember
from tests.chaos.gateways.teller import MULTI, SCRIPT, SINGLE_KINDS, RedisTeller
from tests.chaos.processes import TIMEOUT_S, WorkerPool
from tests.chaos.teller import ACCOUNTS, OPENING_BALANCE, READ_GENERATIONS
from tests.checkers.violations import Violation
from zkv.client import Client
from zkv.launcher.ports import reserve
from zkv.launcher.processes import child_environment, python_command
from zkv.runtime.system import die_with

GATEWAYS: Final = 2
KILL_INTERVALS_S: Final = (8.0, 16.0)
"""On a busy machine, a gateway needs several seconds to start."""
GATEWAY_KILLS: Final = "gateways killed"

Read = Callable[[], bool]
"""Makes a call that only reads, and returns whether it succeeded."""


class GatewayProcess:
    """A gateway that can be restarted. Its port stays reserved, so new connections wait for the next process."""

    def __init__(self, command: Sequence[str], log: Path, access: Access) -> None:
        self.log = log
        self._listener = reserve(0)
        host, port = self._listener.getsockname()[:2]
        self.address = GatewayAddress(host, port, access.writer_password, access.certificate)
        self._command = [*command, "--listen-fd", str(self._listener.fileno())]
        if access.certificate:
            self._command += ["--tls-cert", access.certificate, "--tls-key", access.key]
        self._process: subprocess.Popen[bytes] | None = None

    def exit_status(self) -> int | None:
        """Return the exit status of the process if it has exited by itself."""
        return None if self._process is None else self._process.poll()

    def restart(self) -> None:
        """Kill the process if there is one, and start a new one."""
        self._kill()
        with self.log.open("ab") as output:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[self._listener.fileno()],
                env=child_environment(),
                process_group=0,  # only the parent receives Ctrl-C
                preexec_fn=die_with(os.getpid()),
            )

    def close(self) -> None:
        """Kill the process and release the port."""
        self._kill()
        self._listener.close()

    def _kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None


class GatewayCrew(Crew):
    """The crew of Redis clients, and their gateways. As a context manager, it stops the gateways on exit.

    Call `check_final_state` after `close`, when the cluster is healthy.
    """

    name = "gateways"
    member_type = RedisMember
    job: RedisJob
    program: ClassVar[Sequence[str]] = python_command("zkv.cli.gateway")

    def __init__(self, pool: WorkerPool, job: MemberJob, access: Access | None = None) -> None:
        """`access` is needed if the cluster has a secret."""
        self.access = access = access or Access()
        command = [*self.program, "--manager", job.manager, "--namespace", NAMESPACE]
        self.gateways = [
            GatewayProcess(command, job.directory.parent / f"gateway-{index}.log", access) for index in range(GATEWAYS)
        ]
        addresses = tuple(gateway.address for gateway in self.gateways)
        has_scripts = find_spec("lupa") is not None
        password = access.reader_password
        super().__init__(
            pool, RedisJob(**vars(job), gateways=addresses, has_scripts=has_scripts, reader_password=password)
        )
        self._crashes: list[Violation] = []
        self._next_kill_s: float | None = None
        self._last_generation = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        for gateway in self.gateways:
            gateway.close()

    def open(self) -> None:
        """Create the accounts, and start the gateways and their clients."""
        for database, namespace in enumerate(NAMESPACES):
            accounts = dict.fromkeys(ACCOUNTS if database == RedisTeller.database else (), OPENING_BALANCE)
            with Client(self.job.manager, timeout_s=5 * TIMEOUT_S, namespace=namespace) as kv:
                kv.mput({CLUSTER_KEY: f"{self.job.cluster} {database}", **accounts}, atomic=True)
        for gateway in self.gateways:
            gateway.restart()
        super().open()

    def step(self) -> None:
        """Inject the faults of the clients, and replace a gateway if that is due."""
        super().step()
        self._replace_crashed_gateways()
        if self._next_kill_s is not None:
            if time.monotonic() < self._next_kill_s:
                return
            self.kill_gateway(self.rng.randrange(GATEWAYS))
        self._next_kill_s = time.monotonic() + self.rng.choice(KILL_INTERVALS_S)

    def kill_gateway(self, index: int) -> None:
        """Kill a gateway just after a client has sent a write through one of the gateways, and start it again."""
        running = self._running()
        if running:
            self._await_commit(self.rng.choice(running))
        self.gateways[index].restart()
        self._record_fault(GATEWAY_KILLS, str(index))

    def end_faults(self) -> None:
        """Resume the clients, and tell them to send no more commands that can pause a node."""
        super().end_faults()
        self.job.faults_are_over.value = True

    def close(self) -> list[Violation]:
        """Stop the clients, and return their crashes. The gateways keep running."""
        crashes = super().close()
        self._last_generation = RedisTeller(self.job).generation()
        return crashes

    def check_final_state(self) -> list[Violation]:
        """Read the latest keys through each gateway. Return the crashes of gateways, and which ones do not serve.

        The reads are recorded like those of the other clients.
        """
        self._replace_crashed_gateways()
        unavailable = []
        for index, gateway in enumerate(self.gateways):
            with (
                closing(RedisTeller(replace(self.job, name="auditor"), index)) as teller,
                closing(RedisConsumer(replace(self.job, name="stocktaker"), index)) as consumer,
            ):
                for caller, read in self._final_reads(teller, consumer):
                    if not _succeeds_soon(caller, read, gateway):
                        text = f"gateway {index} does not serve after the faults: {caller.last_error}"
                        unavailable.append(Violation("unavailable", text))
                        break
        return self._crashes + unavailable

    def _final_reads(self, teller: RedisTeller, consumer: RedisConsumer) -> Iterator[tuple[RedisCaller, Read]]:
        yield teller, teller.audit
        for method in (MULTI, SCRIPT):
            yield teller, partial(teller.read_transfer_counter, method)
        for generation in range(max(0, self._last_generation - READ_GENERATIONS + 1), self._last_generation + 1):
            yield teller, partial(teller.read_lists, generation)
            for kind in SINGLE_KINDS:
                yield teller, partial(teller.read_single_key, kind, generation)
            for target in TARGETS:
                yield consumer, partial(consumer.list_items, target, generation)
            yield consumer, partial(consumer.read_backlog, generation)

    def _replace_crashed_gateways(self) -> None:
        for index, gateway in enumerate(self.gateways):
            status = gateway.exit_status()
            if status is not None:
                text = f"gateway {index} exited with status {status}; its log is {gateway.log}"
                self._crashes.append(Violation("crash", text))
                gateway.restart()


def _succeeds_soon(caller: RedisCaller, read: Read, gateway: GatewayProcess) -> bool:
    """Repeat a read until it succeeds, for as long as the nodes may take to finish a killed gateway's transactions."""
    deadline_s = time.monotonic() + CLEANUP_S
    while not read():
        if time.monotonic() > deadline_s:
            return False
        if caller.last_error == OTHER_CLUSTER:
            gateway.restart()
        time.sleep(0.2)
    return True
