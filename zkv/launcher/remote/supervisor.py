"""Supervises a cluster on other machines: one node on each machine, and a manager on three of them.

The loss of a machine is handled like the exit of its node: respawning the node requests a machine again. With ssh, this
reconnects and adopts the processes that are still running; Slurm allocates another machine. `_reconcile` then starts
any process that is missing.
"""

from __future__ import annotations

import logging
import os
import signal
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from zkv.core.manager.state.election import StoreRead, StoreReply, Swap
from zkv.core.placement.initial import natural_order
from zkv.core.settings import join_endpoint, split_endpoint
from zkv.core.shardmap import ShardMap
from zkv.core.text import decode_text
from zkv.errors import LaunchError, UsageError
from zkv.launcher.control.channel import ControlReply
from zkv.launcher.files.datadir import LOCATIONS_FILE, delete, open_data_dir, previous_cluster, spec_files
from zkv.launcher.files.disk_writer import Content
from zkv.launcher.files.logfile import last_line, logger
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.fixed_ports import OF_NODES, port_flags
from zkv.launcher.processes import Process
from zkv.launcher.remote.agent import STORE_SOCKET
from zkv.launcher.remote.agent_link import AgentLink, RemoteProcess
from zkv.launcher.remote.backends import create_backend
from zkv.launcher.remote.data_locations import DataLocations
from zkv.launcher.spec import MANAGER, ClusterSpec, NodeTraits
from zkv.launcher.start_wait import LOAD_S, StartWait
from zkv.launcher.supervisor import Supervisor
from zkv.runtime.files.origin import is_copied
from zkv.runtime.manager.stores.interface import execute_request
from zkv.runtime.manager.stores.sqlite import Sqlite
from zkv.runtime.transport.secret import CLIENT, read_secrets, write_secrets

MANAGERS: Final = 3
NAMED_HOSTS: Final = 4
"""How many hosts an agent may look up to find its own address."""
TICK_S: Final = 1.0
MANAGER_RETRY_S: Final = 10.0
"""How long to wait before starting another manager on a machine where one failed to start."""
MISSED_PINGS_LIMIT: Final = 20
"""An agent that has missed more than this many pings counts as unresponsive, unless the machines are slow."""
STOP_TIMEOUT_S: Final = 5.0
"""How long a stop waits for machines that do not respond."""


class RemoteSupervisor(Supervisor):
    """Runs the nodes and managers through an agent on each machine."""

    def __init__(self, spec: ClusterSpec, **callbacks: Any) -> None:
        super().__init__(spec, **callbacks)
        assert spec.remote is not None
        assert spec.data_dir is not None
        self._remote = spec.remote
        self._data_dir = Path(spec.data_dir)
        self._backend = create_backend(spec.remote)
        self._backend.dead_s = self._dead_s
        self._machines: list[AgentLink] = []
        self._manager_processes: dict[str, RemoteProcess] = {}
        self._ports: dict[str, int] = {}
        """Host -> the port of its last manager, which is reused because clients look for the next manager there."""
        self._failed_s: dict[str, float] = {}
        """Manager name -> the time at which it last failed to start."""
        self._unreached: set[str] = set()
        """Nodes that may still be running, although their machine is unreachable."""
        self._secret = ""
        self._unconfirmed_deaths: dict[tuple[int, int], RemoteProcess] = {}
        """(network stack, port) -> a node that was lost with its agent, and whose death is not proven yet."""
        self._abandoned_hosts: set[str] = set()
        """Hosts from which nodes were moved while the host was unreachable."""
        self._checking: set[AgentLink] = set()
        """Unresponsive machines for which a shard map request is in flight."""
        self._reattaching = False
        """Whether the cluster has outlived its previous launcher, and this one has not finished reattaching to it."""

    def run(self, **parent: Any) -> None:
        self._is_copy = self._check_copy()
        self._previous_record = self.run_dir.read_any() if self.spec.restore else self.run_dir.read()
        try:
            super().run(**parent)
        finally:
            if self._reattaching:  # restore cluster.json, so that commands still find the cluster
                with suppress(OSError):
                    self.run_dir.write(self._previous_record)

    def _check_copy(self) -> bool:
        """Return whether the run directory is a copy. Raises LaunchError if this start would disturb the original.

        A copy refers to the same directories on the same machines, so only one of the two can have a running cluster.
        """
        locations = DataLocations.read(self._data_dir)
        if locations is None:
            return False
        is_copy = is_copied(locations.origin, self._data_dir) if locations.origin else self.run_dir.is_copy
        if not is_copy:
            return False
        if self.spec.fresh:
            return True
        original = RunDir(Path((locations.origin or {}).get("path") or self.run_dir.read_any()["data_dir"]).parent)
        if not self.spec.restore:
            raise LaunchError(
                f"{self.run_dir} is a copy of {original}, and refers to the same data on the same machines: if it "
                "replaces the original, repeat this command as `zkv start --restore`; --fresh starts a "
                "separate, empty cluster",
                exit_status=2,
            )
        if original.path != self.run_dir.path and original.read():
            raise LaunchError(
                f"{self.run_dir} is a copy of {original}, whose cluster has not been stopped: stop it first, or use "
                "--fresh to start a separate, empty cluster",
                exit_status=2,
            )
        return True

    # --- starting and stopping ----------------------------------------------------------------------------------------

    def _prepare(self, cleanup: ExitStack) -> dict[str, NodeTraits]:
        self._reattaching = self._backend.persistent and bool(self._previous_record.get("on")) and not self.spec.fresh
        locations = DataLocations.read(self._data_dir)
        stored = previous_cluster(str(self._data_dir))
        if self._reattaching and stored and self.spec.changes(stored):
            raise LaunchError(
                "the cluster is still running: to change its settings, reattach with the old ones and stop it first",
                exit_status=2,
            )
        previous = cleanup.enter_context(open_data_dir(self.spec, self._files.data_lock))
        self._is_new = locations is None or self.spec.fresh
        self._locations = replace(locations, remote=self._remote) if locations else DataLocations(self._remote)
        if locations and self.spec.fresh:
            # The directories that a copy refers to belong to the original, and must not be deleted.
            self._locations = DataLocations(self._remote) if self._is_copy else locations.successor(self._remote)
        try:
            self._backend.check(self._locations.hosts.values(), self.spec.replicas)
            if self._is_new:
                delete(self._data_dir)
                self._locations.write(self._data_dir)
            store = Sqlite.sound(self._data_dir / MANAGER)
        except (OSError, UsageError) as error:
            raise LaunchError(str(error), exit_status=2) from None
        cleanup.callback(self._release_machines)
        self._store = cleanup.enter_context(closing(store))
        return previous

    def _start_processes(self, previous: dict[str, NodeTraits]) -> None:
        def on_lost(why: str) -> None:
            if self.phase != "stopping":
                self._fail(why)

        def start_nodes() -> None:
            if self.phase == "starting":
                self._start_watch.wait = self._new_wait()  # the time in Slurm's queue does not count
                self.nodes.start_all(previous)

        self.announce(f"requesting machines ({self._remote.on})")
        self._tick()
        self.call_later(3.0, self._announce_queued)
        machines = max(self.spec.nodes, len(previous))  # surplus nodes must run to be drained
        self._backend.begin(
            self._loop, machines, self.run_dir.remote_output("engine", self.spec.logs), start_nodes, on_lost
        )

    def _announce_queued(self) -> None:
        if not self.nodes.children():
            last = last_line(self.run_dir.remote_output("engine", self.spec.logs))
            self.announce(f"{last}: `squeue --me` shows why, Ctrl-C cancels")

    @cached_property
    def _dead_s(self) -> float:
        return self.spec.cluster_settings().dead_ms / 1000

    def _new_wait(self) -> StartWait:
        # The managers wait for the last leader and then for the last nodes, whose timers may have been longer.
        last = previous_cluster(str(self._data_dir)) if self.is_resuming else None
        last_ms = last["settings"].get("dead_ms", 0) if last else 0
        timers_s = 3 * max(self._dead_s, last_ms / 1000)
        return StartWait(
            time.monotonic(), self.spec.start_timeout_s, self._pids, is_resuming=self.is_resuming, timers_s=timers_s
        )

    def _enter_running(self) -> None:
        super()._enter_running()
        if self.phase != "running":
            return
        self._is_new = self._reattaching = False
        if self._backend.persistent:  # a shutdown or a closed terminal here must not stop the other machines
            for number in self._exit_signals:
                signal.signal(number, signal.SIG_DFL)

    def stop(self, reason: str, *, announce: bool = True) -> None:
        if self.phase == "stopping":
            return
        # A failed start must not stop the processes that it found running, so disconnect first.
        if self._reattaching:
            self._disconnect_all()
        self._loop.call_later(STOP_TIMEOUT_S + 2 * self._slack_s(), self._disconnect_all)
        super().stop(reason, announce=announce)

    def _on_nodes_stopping(self) -> None:
        for machine in [machine for machine in self._machines if not machine.is_closing]:
            machine.release(self._slack_s())

    def _disconnect_all(self) -> None:
        for machine in self._machines:
            machine.pipes.close()

    def _kill_all_now(self) -> None:
        if self.phase == "stopping":
            super()._kill_all_now()

    def _finished(self) -> bool:
        return super()._finished() and not self._machines

    def _release_machines(self) -> None:
        self._disconnect_all()
        self._backend.close()
        is_left = self._remote.directory or self._unreached or self._reattaching  # data or processes remain
        if self._is_new or not is_left:
            with suppress(OSError):
                delete(self._data_dir)
                self._locations.successor(self._remote).write(self._data_dir)

    def _durable_files(self) -> dict[Path, Content]:
        if not self._has_run:
            return {}
        if self.phase == "running":
            self._locations_content = Content(self._locations.to_json(self._data_dir))
        files = spec_files(self.spec, self._files.members, formed=True, resizing=self._is_resizing)
        files[self._data_dir / LOCATIONS_FILE] = self._locations_content
        if self._remote.directory and self.run_dir.lock.is_held:
            files[self.run_dir.used_marker(self._data_dir)] = Content(b"")
        return files

    def _stop_result(self) -> dict[str, Any]:
        hosts = {self._locations.hosts[name] for name in self._unreached}
        # Slurm ends what is left of a job, and a node on an abandoned host is no longer a member.
        is_incomplete = bool(hosts) and self._backend.persistent
        return super()._stop_result() | {
            "unreached": sorted(hosts | self._abandoned_hosts),
            "incomplete": is_incomplete,
        }

    # --- machines --------------------------------------------------------------------------------------------------

    def _start_node(self, name: str, traits: NodeTraits) -> Process:
        ready = (machine for machine in self._machines if machine.name == name and machine.is_ready)
        machine = next(ready, None)
        if machine is None:
            machine = self._request_machine(name)
        arguments = ["--name", name, *traits._replace(zone=machine.host.zone or traits.zone).flags()]
        if self.spec.no_direct:
            arguments.append("--no-direct")
        arguments += port_flags(self.spec.ports, *OF_NODES)
        node_dir = f"{self._locations.directory}/{name}/data" if self._remote.directory else None
        arguments += self.spec.storage_flags(node_dir)
        self.call_later(0, self._reconcile)
        return RemoteProcess(name, machine, arguments)

    def _request_machine(self, name: str) -> AgentLink:
        hosts = {
            machine.name: machine.host.name
            for machine in self._machines
            if machine.host.name and not machine.is_closing
        }
        if self._backend.persistent:
            hosts = self._locations.hosts
        taken = Counter(host for node, host in hosts.items() if node != name)
        try:
            host, command = self._backend.place(name, self._locations.hosts.get(name, ""), taken)
            self._machines.append(AgentLink(self, self._loop, name, host, command))
        except (OSError, UsageError) as error:
            raise LaunchError(f"cannot start {name}: {error}", exit_status=2) from None
        previous = self._locations.hosts.get(name, host.name)
        if self._backend.persistent and previous != host.name:
            self._abandoned_hosts.add(previous)
            self.announce(
                f"{name} is moving from {previous} to {host.name}, where it starts without data", logging.WARNING
            )
        self._locations.hosts[name] = host.name
        return self._machines[-1]

    def on_agent_started(self, machine: AgentLink) -> None:
        """Send a new agent its configuration."""
        directory = f"{self._locations.directory}/{machine.name}" if self._backend.persistent else ""
        hosts = [*dict.fromkeys(filter(None, self._locations.hosts.values()))][:NAMED_HOSTS]
        machine.pipes.send(
            "begin", directory=directory, retired=self._locations.retired, address=machine.host.address, hosts=hosts
        )

    def on_agent_ready(self, machine: AgentLink) -> None:
        """Send a configured agent the secret, and start its processes."""
        self._start_watch.wait.record_ready(f"agent of {machine.name}", time.monotonic())
        self._backend.record_success(machine.host.name)
        if self._swap_if_occupied(machine):
            return
        self._unreached.discard(machine.name)
        logger.info(f"{machine.name} is placed on {machine.host.name} at {machine.address} {machine.job}".rstrip())
        machine.pipes.send("secret", text=self._secret)
        if self.spec.restore and self.phase == "starting" and self._remote.directory:
            machine.pipes.send(
                "restore", name=machine.name, directory=f"{self._locations.directory}/{machine.name}/data"
            )
        self._reconcile()

    def _swap_if_occupied(self, machine: AgentLink) -> bool:
        """Exchange a machine from Slurm's queue for another if it already has a node. Return whether that was done.

        Jobs that wait at the same time cannot exclude each other's machines, so Slurm may give them the same one.
        """
        hosts = [other.host.name for other in self._machines if other is not machine and not other.is_closing]
        if not machine.is_queued or machine.is_closing or machine.host.name not in hosts:
            return False
        try:
            machine.hand_over(self._request_machine(machine.name))
        except LaunchError as error:
            self.announce(f"{error}; it shares {machine.host.name} with another node", logging.WARNING)
            return False
        logger.info(f"{machine.name} was given {machine.host.name}, which has a node: requesting another")
        return True

    def on_agent_lost(self, machine: AgentLink) -> None:
        """Handle the loss of the connection to an agent."""
        self._machines.remove(machine)
        node = machine.processes.get(machine.name)
        if not machine.address:
            self._backend.record_failure(machine.host.name)
        elif node is not None and node.endpoint and machine.stack:
            self._unconfirmed_deaths[machine.stack, split_endpoint(node.endpoint)[1]] = node
        if machine.processes and self._backend.persistent:
            self._unreached.add(machine.name)

    def _ping(self) -> None:
        responsive = sum(
            machine.is_ready and machine.missed_pings < MISSED_PINGS_LIMIT // 2 for machine in self._machines
        )
        for machine in [machine for machine in self._machines if machine.host.name]:  # the others are still queued
            if self.phase == "running":
                machine.missed_pings += 1
            machine.pipes.send(
                "ping", ports=[port for stack, port in self._unconfirmed_deaths if stack == machine.stack]
            )
            may_drop = self._backend.persistent or 2 * responsive > len(self._machines)
            if machine.missed_pings > self._pings_limit(machine) and may_drop:
                self._drop_unresponsive(machine)

    def _pings_limit(self, machine: AgentLink) -> float:
        """Return how many pings an agent may miss. It answers none before Python has loaded it."""
        if machine.address:
            return max(MISSED_PINGS_LIMIT, 2 * self._dead_s / TICK_S)
        # ssh exits if its host is silent, but srun does not.
        load_s = LOAD_S if self._backend.persistent else 5 * self._start_watch.wait.process_start_s
        return max(MISSED_PINGS_LIMIT, load_s / TICK_S)

    def _drop_unresponsive(self, machine: AgentLink) -> None:
        """Disconnect from an unresponsive agent.

        On Slurm that kills its node, so the manager must first confirm that no shard depends on the node. The agent may
        be silent only because srun is stuck, or because of a temporary network failure.
        """
        node = machine.processes.get(machine.name)
        if self._backend.persistent or node is None or not node.endpoint:
            machine.pipes.close()
            return

        def decide(shard_map: ShardMap) -> None:
            self._checking.discard(machine)
            is_needed = not shard_map.shards or any(node.boot_id in shard.replicas for shard in shard_map.shards)
            if machine.missed_pings > MISSED_PINGS_LIMIT and not is_needed:
                self._backend.record_failure(machine.host.name)
                machine.pipes.close()

        if machine not in self._checking:
            self._checking.add(machine)
            self.manager_link.request(lambda link: link.map(), decide, lambda _: self._checking.discard(machine))

    def on_ports_closed(self, stack: int, ports: Sequence[int]) -> None:
        """Report the deaths of the lost nodes whose ports an agent has found closed."""
        for port in ports:
            node = self._unconfirmed_deaths.pop((stack, port), None)
            if node is not None:
                node.was_reaped = True
                self._report_death(node)

    def serve_store_request(self, request: StoreRead | Swap) -> StoreReply:
        """Execute a request on the launcher's state store, which the managers use if they have no etcd."""
        return execute_request(self._store, request)

    def on_child_exit(self, child: Process) -> None:
        super().on_child_exit(child)
        assert isinstance(child, RemoteProcess)
        if child.name == child.machine.name and child.exit_status == 0 and self.phase == "running":
            self._locations.hosts.pop(child.name, None)
            child.machine.release()

    # --- processes ----------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        self._distribute_secret()
        self._ping()
        self._reconcile()
        self.call_later(TICK_S, self._tick)

    def _distribute_secret(self) -> None:
        """Send the secret file to the agents whenever it changes, as in each step of a rotation."""
        with suppress(OSError, ValueError, UsageError):
            text = decode_text(Path(self.spec.secret_file).read_bytes())
            if text != self._secret or not os.path.exists(self._client_secret):
                secrets = read_secrets(self.spec.secret_file, of_member=True)
                write_secrets(self._client_secret, [secret.for_role(CLIENT) for secret in secrets], replace=True)
                self._secret = text
                for machine in self._machines:
                    if machine.is_ready:
                        machine.pipes.send("secret", text=text)

    @property
    def _client_secret(self) -> str:
        return str(self._data_dir / "client.secret")

    def _reconcile(self) -> None:
        """Start the managers and nodes that are missing on the machines that are ready."""
        ready = sorted(
            (machine for machine in self._machines if machine.is_ready), key=lambda machine: natural_order(machine.name)
        )
        connecting = [
            machine for machine in self._machines if not machine.address and machine.name not in self._unreached
        ]
        if self.phase == "stopping":
            return
        if self.phase == "starting" and connecting:
            return
        self._reconcile_managers(ready)
        if not self._manager_endpoint:
            return
        if self.phase == "starting" and not all(manager.endpoint for manager in self._managers()):
            return
        for machine in ready:
            node = machine.processes.get(machine.name)
            if node is not None and not node.start_requested:
                where = ["--bind", join_endpoint(machine.address, 0), "--host", machine.host.name]
                node.start("zkv.cli.node", ["--manager", self._manager_endpoint, *where], self.spec.logs.environment())

    def _reconcile_managers(self, ready: Sequence[AgentLink]) -> None:
        """Keep three managers on different hosts. Prefer those that are already running, then the first machines."""
        for machine in sorted(ready, key=lambda machine: _manager_of(machine) not in machine.running):
            name = _manager_of(machine)
            hosts = {manager.machine.host.name for manager in self._managers()}
            is_wanted = len(hosts) < MANAGERS and machine.host.name not in hosts and name not in self._manager_processes
            if is_wanted and time.monotonic() - self._failed_s.get(name, -MANAGER_RETRY_S) >= MANAGER_RETRY_S:
                self._start_manager(machine, name)
            elif name in machine.running:
                machine.pipes.send("signal", name=name, number=signal.SIGKILL)  # it has been replaced
                machine.running.remove(name)

    def _start_manager(self, machine: AgentLink, name: str) -> None:
        state = f"{self._remote.state}/{self._locations.name}" if self._remote.state else f"launcher:{STORE_SOCKET}"
        endpoint = join_endpoint(machine.address, self._ports.pop(machine.host.name, self.spec.port))
        mode = []  # the replacement of a manager must not undo what an operator has set since the start
        if self.phase == "starting":
            mode = ["--founding"] if self._is_new else self.spec.amend_flags()
        credentials = {name: value for name, value in os.environ.items() if name.startswith("ETCDCTL_")}
        self._manager_processes[name] = manager = RemoteProcess(name, machine, self.spec.manager_flags())
        environment = credentials | self.spec.logs.environment()
        manager.start("zkv.cli.manager", ["--bind", endpoint, "--state", state, *mode], environment)
        with suppress(ValueError):
            machine.running.remove(name)

    def _managers(self) -> list[RemoteProcess]:
        return [self._manager_processes[name] for name in sorted(self._manager_processes, key=natural_order)]

    def _on_manager_ready(self, child: Process) -> None:
        assert isinstance(child, RemoteProcess)
        self._ports[child.machine.host.name] = split_endpoint(child.endpoint or "")[1]
        self._manager_endpoint = ",".join(manager.endpoint for manager in self._managers() if manager.endpoint)
        self.manager_link.manager_up(self._manager_endpoint)
        self._reconcile()

    def _on_manager_exit(self, child: Process, how: str) -> None:
        del self._manager_processes[child.name]
        can_do_without = self.is_resuming and bool(self._manager_processes)
        if self.phase == "starting" and not can_do_without:
            self._fail_on_early_exit(child, how)
        elif child.endpoint is None:
            self._failed_s[child.name] = time.monotonic()
            self.announce(f"{child.name} {how} ({last_line(self.run_dir.log(child.name))})", logging.WARNING)
        else:
            self.announce(f"{child.name} {how}; the other managers continue, and it will be replaced", logging.WARNING)

    def restart_manager(self, reply: ControlReply) -> None:
        reply.error(
            f"kill one of {', '.join(self._manager_processes)} instead: it is restarted automatically", exit_status=2
        )

    def status(self) -> dict[str, Any]:
        status = super().status()
        status["managers"] = [
            {"name": manager.name, "pid": manager.pid, "endpoint": manager.endpoint, "up": manager.up}
            for manager in self._managers()
        ]
        for row, process in zip([*status["nodes"], *status["managers"]], self.children(), strict=True):
            assert isinstance(process, RemoteProcess)
            row |= {"host": process.machine.host.name, "job": process.machine.job}
            if process.name in self._unreached:
                row |= {"up": False, "state": "unreachable"}
            elif process.up and not process.endpoint:
                row |= {"up": False, "state": "waiting"}
        data = self._locations.directory if self._remote.directory else ""
        return status | {"client_secret": self._client_secret, "data": data}


def _manager_of(machine: AgentLink) -> str:
    return machine.name.replace("server", MANAGER)
