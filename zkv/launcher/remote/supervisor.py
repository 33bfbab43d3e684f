"""The launcher of a cluster on other machines: a node on each, and a manager beside three of them.

A machine that is lost looks like a node that has ended, so it is asked for again as such a node is started again: ssh
connects anew, and finds what still runs there; Slurm gives another one. `_tend` then starts whatever is missing.
"""

from __future__ import annotations

import os
import signal
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from zkv.core.manager.state.election import Answer, Read, Swap
from zkv.core.placement.initial import natural_order
from zkv.core.settings import join_endpoint, split_endpoint
from zkv.core.shardmap import ShardMap
from zkv.core.text import decode_text
from zkv.errors import LaunchError, UsageError
from zkv.launcher.control.channel import Reply
from zkv.launcher.files.datadir import PLACES_FILE, delete, kept, left_in, plan_files
from zkv.launcher.files.disk_writer import Content
from zkv.launcher.files.logfile import last_line
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.processes import Process
from zkv.launcher.remote.agent import REGISTER
from zkv.launcher.remote.agent_link import Distant, Machine
from zkv.launcher.remote.backends import engine_of
from zkv.launcher.remote.data_locations import Places
from zkv.launcher.spec import MANAGER, Plan, Traits
from zkv.launcher.supervisor import Supervisor
from zkv.runtime.files.origin import is_copied
from zkv.runtime.manager.stores import carry_out
from zkv.runtime.manager.stores.sqlite import Sqlite
from zkv.runtime.transport.secret import CLIENT, read_secrets, write_secrets

MANAGERS: Final = 3
TEND_S: Final = 1.0
FAILED_S: Final = 10.0
"""A machine on which a manager did not come up gets no other for so long."""
SILENCE: Final = 20
"""A keeper that has missed so many pings counts as silent."""
STOP_S: Final = 5.0
"""After this a stop waits no more for machines that do not answer."""


class ManyMachines(Supervisor):
    """See `Supervisor`."""

    def __init__(self, plan: Plan, **told: Any) -> None:
        super().__init__(plan, **told)
        assert plan.remote is not None
        assert plan.data_dir is not None
        self._remote, self._own = plan.remote, Path(plan.data_dir)
        self._engine = engine_of(plan.remote)
        self._machines: list[Machine] = []
        self._managing: dict[str, Distant] = {}
        self._ports: dict[str, int] = {}
        """Host -> where its last manager listened, and clients look for the next."""
        self._failed_s: dict[str, float] = {}
        self._unreached: set[str] = set()
        """Nodes that may run, though their machine does not answer."""
        self._secret = ""
        self._arrived_s = time.monotonic()
        self._unproven: dict[tuple[int, int], Distant] = {}
        """Nodes that were lost with their keepers, by network stack and port."""
        self._forsaken: set[str] = set()
        """Hosts from which nodes were moved while they did not answer."""
        self._in_doubt: set[Machine] = set()
        """Silent machines about which the manager is being asked."""
        self._takes_up = False
        """Whether the cluster has outlived its last launcher, and this one has not got hold of it yet."""

    def run(self, **bound: Any) -> None:
        self._is_copy = self._check_copy()
        self._left = self.run_dir.read_any() if self.plan.restore else self.run_dir.read()
        try:
            super().run(**bound)
        finally:
            if self._takes_up:  # commands go on finding it
                with suppress(OSError):
                    self.run_dir.write(self._left)

    def _check_copy(self) -> bool:
        """Return whether the run directory is a copy. Raises LaunchError if this start would disturb the original.

        A copy names the same directories on the same machines, so only one of the two can have a cluster.
        """
        places = Places.read(self._own)
        if places is None or not (is_copied(places.origin, self._own) if places.origin else self.run_dir.is_copy):
            return False
        if self.plan.fresh:
            return True
        original = RunDir(Path((places.origin or {}).get("path") or self.run_dir.read_any()["data_dir"]).parent)
        if not self.plan.restore:
            raise LaunchError(
                f"{self.run_dir} is a copy of {original}, and refers to the same data on the same machines: if it "
                "replaces the original, repeat this command as `zkv-launch start --restore`; --fresh starts a "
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

    # --- beginning and end -----------------------------------------------------------------------------------------

    def _prepare(self, until_the_end: ExitStack) -> dict[str, Traits]:
        self._takes_up = self._engine.lasting and bool(self._left.get("on")) and not self.plan.fresh
        places, left = Places.read(self._own), left_in(str(self._own))
        if self._takes_up and left and (left["replicas"], left["settings"]) != (self.plan.replicas, self.plan.settings):
            raise LaunchError("the cluster still runs: take it up as it is, and stop it, to change it", exit_status=2)
        former = until_the_end.enter_context(kept(self.plan, self._data_lock))
        self._is_new = places is None or self.plan.fresh
        self._places = replace(places, remote=self._remote) if places else Places(self._remote)
        if places and self.plan.fresh:
            # The directories that a copy names belong to the original, and must not be deleted.
            self._places = Places(self._remote) if self._is_copy else places.anew(self._remote)
        try:
            self._engine.check(self._places.hosts.values(), self.plan.replicas)
            if self._is_new:
                delete(self._own)
                self._places.write(self._own)
            register = Sqlite.sound(self._own / MANAGER)
        except (OSError, UsageError) as error:
            raise LaunchError(str(error), exit_status=2) from None
        until_the_end.callback(self._leave)
        self._register = until_the_end.enter_context(closing(register))
        return former

    def _begin(self, former: dict[str, Traits]) -> None:
        def lost(why: str) -> None:
            if self.phase != "stopping":
                self._fail(why)

        def begin() -> None:
            if self.phase == "starting":
                self.nodes.begin(former)

        self.say(f"asking for machines ({self._remote.on})")
        self._tend_regularly()
        self.later(3.0, self._tell_of_queue)
        self._engine.begin(self._loop, self.plan.nodes, self.run_dir.log("engine"), begin, lost)

    def _tell_of_queue(self) -> None:
        if not self.nodes.children():
            self.say(f"{last_line(self.run_dir.log('engine'))}: `squeue --me` says why, Ctrl-C gives up")

    def _start_timed_out(self) -> None:
        """The time counts from when the last machine has come."""
        if self.phase != "starting":
            return
        if not self.nodes.children():
            self._arrived_s = time.monotonic()
        if (left_s := self._arrived_s + self.plan.start_timeout_s - time.monotonic()) > 0:
            self.later(left_s, self._start_timed_out)
        else:
            super()._start_timed_out()

    def _begin_to_run(self) -> None:
        super()._begin_to_run()
        if self.phase != "running":
            return
        self._is_new = self._takes_up = False
        if self._engine.lasting:  # that this machine shuts down, or a terminal closes, is no reason to stop the others
            for number in (signal.SIGTERM, signal.SIGHUP):
                signal.signal(number, signal.SIG_DFL)

    def stop(self, reason: str, *, aloud: bool = True) -> None:
        if self.phase == "stopping":
            return
        # A start that fails leaves alone what it has found running.
        if self._takes_up:
            self._hang_up()
        self._loop.later(STOP_S, self._hang_up)
        super().stop(reason, aloud=aloud)
        for machine in self._machines:
            machine.release()

    def _hang_up(self) -> None:
        for machine in self._machines:
            machine.pipes.close()

    def _kill_all_now(self) -> None:
        if self.phase == "stopping":
            super()._kill_all_now()

    def _finished(self) -> bool:
        return super()._finished() and not self._machines

    def _leave(self) -> None:
        self._hang_up()
        self._engine.close()
        is_left = self._remote.directory or self._unreached or self._takes_up  # data, or processes that hold data
        if self._is_new or not is_left:
            with suppress(OSError):
                delete(self._own)
                self._places.anew(self._remote).write(self._own)

    def _durable_files(self) -> dict[Path, Content]:
        if not self._has_run:
            return {}
        if self.phase == "running":
            self._places_content = Content(self._places.to_json(self._own))
        return plan_files(self.plan, self._members, formed=True) | {self._own / PLACES_FILE: self._places_content}

    def _farewell(self) -> dict[str, Any]:
        unreached = sorted({self._places.hosts[name] for name in self._unreached} | self._forsaken)
        return super()._farewell() | {"unreached": unreached}

    # --- machines --------------------------------------------------------------------------------------------------

    def _start_node(self, name: str, traits: Traits) -> Process:
        machine = next((one for one in self._machines if one.name == name and one.is_here), None) or self._ask(name)
        arguments = ["--name", name, *traits._replace(zone=machine.host.zone or traits.zone).flags()]
        if self._remote.directory:
            arguments += ["--data-dir", f"{self._places.directory}/{name}/data", "--durability", self.plan.durability]
        self.later(0, self._tend)
        return Distant(name, machine, arguments)

    def _ask(self, name: str) -> Machine:
        hosts = {one.name: one.host.name for one in self._machines if one.host.name and not one.is_ending}
        if self._engine.lasting:
            hosts = self._places.hosts
        taken = Counter(host for node, host in hosts.items() if node != name)
        try:
            host, command = self._engine.place(name, self._places.hosts.get(name, ""), taken)
            self._machines.append(Machine(self, self._loop, name, host, command))
        except (OSError, UsageError) as error:
            raise LaunchError(f"cannot start {name}: {error}", exit_status=2) from None
        if self._engine.lasting and (former := self._places.hosts.get(name, host.name)) != host.name:
            self._forsaken.add(former)
            self.say(f"{name} moves from {former} to {host.name}, and begins there without data")
        self._places.hosts[name] = host.name
        return self._machines[-1]

    def greet(self, machine: Machine) -> None:
        """Its keeper runs."""
        directory = f"{self._places.directory}/{machine.name}" * self._engine.lasting
        machine.pipes.send("begin", directory=directory, retired=self._places.retired, address=machine.host.address)

    def arrived(self, machine: Machine) -> None:
        """Its keeper is ready."""
        self._arrived_s = time.monotonic()
        self._engine.reached(machine.host.name)
        if self._ask_again(machine):
            return
        self._unreached.discard(machine.name)
        self._journal.note(f"{machine.name} has {machine.host.name} at {machine.address} {machine.job}".rstrip())
        machine.pipes.send("secret", text=self._secret)
        if self.plan.restore and self.phase == "starting" and self._remote.directory:
            machine.pipes.send("restore", name=machine.name, directory=f"{self._places.directory}/{machine.name}/data")
        self._tend()

    def _ask_again(self, machine: Machine) -> bool:
        """Exchange a machine from the queue for another if it has a node already. Return whether that was done.

        Jobs that wait at the same time cannot exclude each other's machines, so Slurm may give them the same one.
        """
        hosts = [one.host.name for one in self._machines if one is not machine and not one.is_ending]
        if not machine.is_queued or machine.is_ending or machine.host.name not in hosts:
            return False
        try:
            machine.hand_over(self._ask(machine.name))
        except LaunchError as error:
            self.say(f"{error}; it shares {machine.host.name} with another node")
            return False
        self._journal.note(f"{machine.name} was given {machine.host.name}, which has a node: asking for another")
        return True

    def departed(self, machine: Machine) -> None:
        """The way to its keeper has ended."""
        self._machines.remove(machine)
        if not machine.address:
            self._engine.failed(machine.host.name)
        elif (node := machine.processes.get(machine.name)) and node.endpoint and machine.stack:
            self._unproven[machine.stack, split_endpoint(node.endpoint)[1]] = node
        if machine.processes and self._engine.lasting:
            self._unreached.add(machine.name)

    def _ping(self) -> None:
        answering = sum(one.is_here and one.silence < SILENCE // 2 for one in self._machines)
        for machine in [one for one in self._machines if one.host.name]:  # the others wait in a queue
            machine.silence += self.phase == "running"
            machine.pipes.send("ping", ports=[port for stack, port in self._unproven if stack == machine.stack])
            if machine.silence > SILENCE and (self._engine.lasting or 2 * answering > len(self._machines)):
                self._give_up_silent(machine)

    def _give_up_silent(self, machine: Machine) -> None:
        """Disconnect from a silent keeper. On Slurm that ends its node, so the manager must first confirm that no shard
        depends on the node: silence may mean only that srun is stuck, or that the network will come back."""
        node = machine.processes.get(machine.name)
        if self._engine.lasting or node is None or not node.endpoint:
            machine.pipes.close()
            return

        def decide(shard_map: ShardMap) -> None:
            self._in_doubt.discard(machine)
            is_needed = not shard_map.shards or any(node.boot_id in shard.replicas for shard in shard_map.shards)
            if machine.silence > SILENCE and not is_needed:
                self._engine.failed(machine.host.name)
                machine.pipes.close()

        if machine not in self._in_doubt:
            self._in_doubt.add(machine)
            self.talk.ask(lambda link: link.map(), decide, lambda _: self._in_doubt.discard(machine))

    def found_closed(self, stack: int, ports: Sequence[int]) -> None:
        """Nobody listens there."""
        for port in ports:
            if (node := self._unproven.pop((stack, port), None)) is not None:
                node.was_reaped = True
                self._report(node)

    def serve(self, request: Read | Swap) -> Answer:
        """Be the register of managers that have no etcd."""
        return carry_out(self._register, request)

    def child_ended(self, child: Process) -> None:
        super().child_ended(child)
        assert isinstance(child, Distant)
        if child.name == child.machine.name and child.exit_status == 0 and self.phase == "running":
            self._places.hosts.pop(child.name, None)
            child.machine.release()

    # --- what runs on them -----------------------------------------------------------------------------------------

    def _tend_regularly(self) -> None:
        self._hand_out_secret()
        self._ping()
        self._tend()
        self.later(TEND_S, self._tend_regularly)

    def _hand_out_secret(self) -> None:
        """Also each step of an exchange."""
        with suppress(OSError, ValueError, UsageError):
            text = decode_text(Path(self.plan.secret_file).read_bytes())
            if text != self._secret or not os.path.exists(self._client_secret):
                secrets = read_secrets(self.plan.secret_file, of_member=True)
                write_secrets(self._client_secret, [one.narrowed(CLIENT) for one in secrets], replace=True)
                self._secret = text
                for machine in self._machines:
                    if machine.is_here:
                        machine.pipes.send("secret", text=text)

    @property
    def _client_secret(self) -> str:
        return str(self._own / "client.secret")

    def _tend(self) -> None:
        here = sorted((one for one in self._machines if one.is_here), key=lambda one: natural_order(one.name))
        coming = [one for one in self._machines if not one.address and one.name not in self._unreached]
        if self.phase == "stopping" or (self.phase == "starting" and coming):
            return
        self._tend_managers(here)
        if not self._manager_endpoint or (
            self.phase == "starting" and not all(one.endpoint for one in self._managers())
        ):
            return
        for machine in here:
            if (node := machine.processes.get(machine.name)) is not None and not node.is_ordered:
                where = ["--bind", join_endpoint(machine.address, 0), "--host", machine.host.name]
                node.order("zkv.cli.node", ["--manager", self._manager_endpoint, *where], {})

    def _tend_managers(self, here: Sequence[Machine]) -> None:
        """Have three, on different hosts: those that are found running, and then on the first machines."""
        for machine in sorted(here, key=lambda one: _manager_of(one) not in one.running):
            name, hosts = _manager_of(machine), {one.machine.host.name for one in self._managers()}
            is_wanted = len(hosts) < MANAGERS and machine.host.name not in hosts and name not in self._managing
            if is_wanted and time.monotonic() - self._failed_s.get(name, -FAILED_S) >= FAILED_S:
                self._start_manager(machine, name)
            elif name in machine.running:
                machine.pipes.send("signal", name=name, number=signal.SIGKILL)  # it was replaced meanwhile
                machine.running.remove(name)

    def _start_manager(self, machine: Machine, name: str) -> None:
        state = f"{self._remote.state}/{self._places.name}" if self._remote.state else f"launcher:{REGISTER}"
        endpoint = join_endpoint(machine.address, self._ports.pop(machine.host.name, self.plan.port))
        begins = ["--founding"] if self._is_new else ["--amend"]
        credentials = {name: value for name, value in os.environ.items() if name.startswith("ETCDCTL_")}
        self._managing[name] = manager = Distant(name, machine, self.plan.manager_flags())
        manager.order("zkv.cli.manager", ["--bind", endpoint, "--state", state, *begins], credentials)
        with suppress(ValueError):
            machine.running.remove(name)

    def _managers(self) -> list[Distant]:
        return [self._managing[name] for name in sorted(self._managing, key=natural_order)]

    def _manager_ready(self, child: Process) -> None:
        assert isinstance(child, Distant)
        self._ports[child.machine.host.name] = split_endpoint(child.endpoint or "")[1]
        self._manager_endpoint = ",".join(one.endpoint for one in self._managers() if one.endpoint)
        self.talk.manager_up(self._manager_endpoint)
        self._tend()

    def _manager_ended(self, child: Process, how: str) -> None:
        del self._managing[child.name]
        if self.phase == "starting" and not (self._goes_on and self._managing):
            self._failed_early(child, how)
        elif child.endpoint is None:
            self._failed_s[child.name] = time.monotonic()
            self.say(f"{child.name} {how} ({last_line(self.run_dir.log(child.name))})")
        else:
            self.say(f"{child.name} {how}; the others go on, and it is replaced")

    def restart_manager(self, reply: Reply) -> None:
        reply.error(f"kill one of {', '.join(self._managing)}: it is started again by itself", exit_status=2)

    def status(self) -> dict[str, Any]:
        status = super().status()
        status["managers"] = [
            {"name": one.name, "pid": one.pid, "endpoint": one.endpoint, "up": one.up} for one in self._managers()
        ]
        for row, process in zip([*status["nodes"], *status["managers"]], self.children(), strict=True):
            assert isinstance(process, Distant)
            row |= {"host": process.machine.host.name, "job": process.machine.job}
            if process.name in self._unreached or (process.up and not process.endpoint):
                row |= {"up": False, "state": "unreachable" if process.name in self._unreached else "waiting"}
        data = self._remote.directory and self._places.directory
        return status | {"client_secret": self._client_secret, "data": data}


def _manager_of(machine: Machine) -> str:
    return machine.name.replace("server", MANAGER)
