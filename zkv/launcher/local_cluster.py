"""`LocalCluster`: a cluster on this machine, for tests, experiments and first steps.

The processes are started and watched by a launcher, the same one that `zkv-launch` runs, in a process of its own. When
this process ends, for whatever reason, the launcher and everything that it started end, too.
"""

from __future__ import annotations

import os
import time
import warnings
import weakref
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, overload

from zkv.client.notebook import progress_bar, status_table, table
from zkv.core.durations import Duration, seconds
from zkv.core.units import as_bytes
from zkv.errors import LaunchError, SettingError, TimedOut, UsageError, ZkvError
from zkv.launcher.control.channel import call
from zkv.launcher.detached import DetachedLauncher, start_in_background
from zkv.launcher.files.datadir import merge_spec_fields, previous_cluster, security_of
from zkv.launcher.files.resume import Options, resume
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.spec import MANAGER, Autoscale, ClusterSpec, web_flags
from zkv.runtime.clock import now_ms
from zkv.runtime.partition_file import Partition

if TYPE_CHECKING:
    from zkv.client import Client
    from zkv.runtime.client.admin_link import AdminLink

__all__ = ["LocalCluster"]


class LocalCluster:
    """A manager and `server1` … `serverN` as processes on this machine, ports chosen by the system.

    >>> with LocalCluster(nodes=3, replicas=2) as cluster, cluster.client() as kv:
    ...     put = kv.put("key1", "value1")
    ...     cluster.kill(put.server)
    ...     kv.get("key1")
    'value1'

    The constructor returns when every shard is served. The cluster ends with `close`, with the `with` block, when the
    object is collected, or with this process.
    """

    def __init__(
        self,
        nodes: int | None = None,
        replicas: int | None = None,
        *,
        port: int | None = None,
        manager_restart: bool | None = None,
        run_dir: str | os.PathLike[str] | None = None,
        start_timeout_s: Duration = 30.0,
        respawn: bool | None = None,
        autoscale: Autoscale | tuple[int, int] | Literal[False] | None = None,
        shard_map: str | os.PathLike[str] | Literal[False] | None = None,
        zones: Sequence[str] = (),
        weights: Sequence[float] = (),
        memory_limit: int | str | None = None,
        data_dir: str | os.PathLike[str] | None = None,
        durability: str | None = None,
        secure: bool | None = None,
        secret: str | os.PathLike[str] | None = None,
        web: bool | None = None,
        allow_changes: bool = False,
        allow_faults: bool = False,
        restore: bool = False,
        fresh: bool = False,
        **settings: int | Duration | str,
    ) -> None:
        """Start it.

        `nodes`: 5; `replicas`: copies of each key; 3, or as many as there are nodes. Where there is data in `data_dir`
        everything that is not given stays as it was; False turns off `respawn`, `autoscale`, `shard_map` and `web`.
        `port`: the manager's; 0, the default, takes any free one. `manager_restart`: whether a manager that dies is
        started again, as it is by default. `run_dir`: directory for the logs, which is
        kept; without it a temporary one that is removed at the end, unless the start fails. `respawn`: whether a node
        that dies is replaced by a new one under its name. `autoscale`: the smallest and the largest number of nodes;
        between them nodes are added and drained according to the load. `shard_map`: JSON file that says which nodes
        hold which shard; changes of it are followed. It also sets `nodes` and `replicas`. `zones`, `weights`: given to
        the nodes in turn. `memory_limit`: what the entries of each node may take, in bytes or as text: `"256MiB"`.
        `data_dir`: where the data is kept, so that another `LocalCluster` with this directory goes on with it; without
        it the data is in memory only. `durability`: what an acknowledged write survives, if there is a `data_dir`: the
        end of all processes ("process", the default), or a power cut of the machine ("disk").
        `restore`: `data_dir` is a copy or a backup, and this cluster is to use it. `fresh`: delete the data in it.
        `secure`: encrypt all connections, and let in only those who have its secret (docs/SECURITY.md). It makes one,
        unless `secret` names a file.
        `web`: also serve a live page, at `dashboard`; with `allow_changes` it may edit keys, with `allow_faults` strike
        nodes (docs/MONITORING.md).
        `settings`: any cluster setting by name (docs/SETTINGS.md): `shards=64`, `lease_ms=300`, `eviction="lru"`.

        Raises SettingError for settings that contradict each other, LaunchError if the cluster cannot be started.
        """
        start_timeout_s = seconds(start_timeout_s)
        for name, setting in settings.items():
            if name.endswith("_s") and not name.endswith("_per_s") and not isinstance(setting, str):
                settings[name] = seconds(setting)
        if isinstance(autoscale, Autoscale):
            autoscale = replace(autoscale, hold_s=seconds(autoscale.hold_s), cooldown_s=seconds(autoscale.cooldown_s))
        self._temporary = run_dir is None
        if run_dir is None:
            import tempfile

            run_dir = tempfile.mkdtemp(prefix="zkv-")
        self._run_dir = RunDir(Path(run_dir))
        try:
            data_path = None if data_dir is None else os.path.abspath(os.path.expanduser(os.fspath(data_dir)))
            if data_dir == "":
                raise SettingError("data_dir is empty: name a directory, or leave it out")
            for name, given in (("nodes", nodes or 0), ("port", port or 0), ("start_timeout_s", start_timeout_s)):
                if not isinstance(given, int | float):
                    raise SettingError(f"{name} is {given!r}, it must be a number")
            if memory_limit is not None:
                if "memory_limit_bytes" in settings:
                    raise SettingError("memory_limit and memory_limit_bytes mean the same: give one of the two")
                settings["memory_limit_bytes"] = as_bytes(memory_limit)
            stored = None if data_path is None else previous_cluster(data_path)
            previous = None if fresh else stored
            flags = web_flags(bool(web), allow_changes, allow_faults)
            options = Options(
                nodes=None if shard_map else nodes,
                replicas=None if shard_map else replicas,
                port=port,
                manager_restart=manager_restart,
                respawn=respawn,
                autoscale=Autoscale(*autoscale) if isinstance(autoscale, tuple) else autoscale,
                shard_map=os.fspath(shard_map) if isinstance(shard_map, os.PathLike) else shard_map,
                web=False if flags is None and web is not None else flags,
            )
            resumed = resume(options, previous, data_path, default_port=0)
            shape = merge_spec_fields(
                previous or security_of(stored),
                settings,
                nodes=resumed.nodes,
                replicas=resumed.replicas,
                durability=durability,
                secure=secure,
                secret=secret,
                zones=tuple(zones) or None,
                weights=tuple(weights) or None,
            )
            spec = ClusterSpec(
                run_dir=str(self._run_dir.path),
                **shape,
                **resumed.fields,
                data_dir=data_path,
                restore=restore,
                fresh=fresh,
                bound_to_parent=True,
                ephemeral=self._temporary,
                start_timeout_s=start_timeout_s,
            )
        except ValueError:
            if self._temporary:
                self._run_dir.remove()
            raise
        try:
            launcher = start_in_background(spec)
        except LaunchError:
            if self._temporary and not self._run_dir.log(MANAGER).exists():  # there are no logs to read
                self._run_dir.remove()
            raise
        self._names = [node["name"] for node in launcher.status["nodes"]]
        self._disturbed = False
        self.launcher_pid: int = launcher.process.pid
        self.manager: str = launcher.status["manager"]["endpoint"]
        """Endpoint of the manager. It stays the same when the manager is restarted."""
        self.secret: str = spec.secret_file
        """The file with its secret; "" if it has none."""
        self.dashboard: str | None = launcher.status.get("web", {}).get("address")
        """The address of its page; None without `web`."""
        self._finalizer = weakref.finalize(self, _stop_cluster, os.getpid(), launcher, self._run_dir, self._temporary)
        for note in resumed.notes:
            warnings.warn(note, RuntimeWarning, stacklevel=2)
        for name, why in launcher.status.get("warnings", {}).items():
            warnings.warn(f"{name}: {why}", RuntimeWarning, stacklevel=2)

    @property
    def run_dir(self) -> Path:
        """Where the logs are."""
        return self._run_dir.path

    @property
    def names(self) -> list[str]:
        """The names of all nodes, including those that were added, have left or have died."""
        try:
            self._names = [node["name"] for node in self.status()["nodes"]]
        except LaunchError:
            pass  # it is closed or gone: return the last known names
        return list(self._names)

    @property
    def disturbed(self) -> bool:
        """Whether the cluster was changed since its start by a method of this object, such as `kill` or `add`."""
        return self._disturbed

    def client(self, **options: Any) -> Client:
        """A new `zkv.Client` for this cluster, with its `options`, such as `namespace`. The caller closes it; as long
        as it exists the cluster is not garbage-collected."""
        from zkv.client import Client

        options.setdefault("secret", self.secret)
        client = Client(self.manager, **options)
        client._local_cluster = self
        return client

    def status(self) -> dict[str, Any]:
        """Which processes run: `{"manager": {"endpoint", "pid", "up"}, "nodes": [{"name", "pid", "endpoint", "up",
        "state", "boot"}]}`.

        A process that has ended has no pid (None); its state is "dead", "respawning", or "left" where it was drained or
        asked to end.
        """
        status: dict[str, Any] = self._call(do="status")["status"]
        return status

    def health(self) -> dict[str, Any]:
        """The cluster as the manager sees it: what `zkv-admin status --json` prints. Raises ManagerUnreachable."""
        with self._admin() as link:
            return link.status()

    def events(self, after: int = 0) -> list[dict[str, Any]]:
        """The manager's log after event number `after`: `[{"number", "time_ms", "kind", "text", …}]`, at most 1000.
        Raises ManagerUnreachable."""
        with self._admin() as link:
            return link.events(after)[0]

    def wait_healthy(self, timeout_s: Duration = 30.0) -> dict[str, Any]:
        """Wait until the cluster is healthy and all copies are where they should be. Returns what `health` returns.

        Right after `pause` or `partition` it also waits until the manager has given up the nodes that it cannot hear;
        right after `resume` or `reconnect`, until they are members again. Raises TimedOut, ManagerUnreachable.
        """
        return self._wait(seconds(timeout_s), healthy=True)

    @overload
    def add(
        self,
        count: None = None,
        *,
        zone: str = "",
        weight: float = 1.0,
        memory_limit: int | str | None = None,
        wait: bool = True,
        timeout_s: Duration = 60.0,
    ) -> str: ...

    @overload
    def add(
        self,
        count: int,
        *,
        zone: str = "",
        weight: float = 1.0,
        memory_limit: int | str | None = None,
        wait: bool = True,
        timeout_s: Duration = 60.0,
    ) -> list[str]: ...

    def add(
        self,
        count: int | None = None,
        *,
        zone: str = "",
        weight: float = 1.0,
        memory_limit: int | str | None = None,
        wait: bool = True,
        timeout_s: Duration = 60.0,
    ) -> str | list[str]:
        """Start another node, or `count` of them. Returns its name, or the list of names.

        `zone` "": the cluster's zone with the fewest nodes. `memory_limit`: what the entries of each may take, in bytes
        or as "256MiB"; None: the cluster's limit. `wait`: return when they hold their share of the copies, and nothing
        moves any more.
        Raises UsageError, LaunchError; with `wait` TimedOut, ManagerUnreachable.
        """
        if (count is not None and (type(count) is not int or count < 1)) or not isinstance(zone, str):
            raise UsageError(f"add takes a number of nodes, 1 or more, and the name of a zone: {count!r}, {zone!r}")
        timeout_s = seconds(timeout_s)
        limit = None if memory_limit is None else as_bytes(memory_limit)
        request = {"count": count or 1, "zone": zone, "weight": weight, "memory_limit_bytes": limit}
        nodes = self._modify(do="add", timeout_s=max(timeout_s, 15.0), **request)["nodes"]
        names = [node["name"] for node in nodes]
        if wait:
            self._wait(timeout_s, healthy=False)
        return names if count is not None else names[0]

    def drain(self, name: str, *, force: bool = False, wait: bool = True, timeout_s: Duration = 60.0) -> None:
        """Move all copies from a node to others, then end it. `force`: even if fewer nodes remain than each key is to
        have copies. `wait`: return when its process has ended.

        Raises AdminRefused (a UsageError) with the reason; with `wait` Unavailable if it dies before it is empty,
        TimedOut, ManagerUnreachable.
        """
        from zkv.runtime.client.admin_waits import POLL_S, poll_until_drained

        timeout_s = seconds(timeout_s)
        deadline = now_ms() / 1000 + timeout_s
        self._disturbed = True
        with self._admin() as link, progress_bar(f"{name} is drained") as show:
            boot = link.drain(name, force=force).get("boot")
            for left in poll_until_drained(link, name, boot) if wait else ():
                show(left)
                if now_ms() / 1000 > deadline:
                    raise TimedOut(f"{name} still holds {left} copies after {timeout_s:g} s", outcome_unknown=False)
        while wait and any(node["name"] == name and node["up"] for node in self.status()["nodes"]):
            if now_ms() / 1000 > deadline:
                raise TimedOut(f"{name} is empty and still runs after {timeout_s:g} s", outcome_unknown=False)
            time.sleep(POLL_S)

    def kill(self, *names: str, signal: str = "KILL") -> None:
        """Kill processes (`"server1"`, `"manager"`), all at the same moment; returns when they are dead.

        `signal`: KILL, TERM, STOP or CONT; for others than KILL it returns once the signals are sent. Raises
        LaunchError for a name that does not exist or a process that does not run.
        """
        self._modify(do="kill", names=list(names), signal=signal)

    def pause(self, *names: str) -> None:
        """Suspend processes (SIGSTOP); to the others they look as if cut off."""
        self.kill(*names, signal="STOP")

    def resume(self, *names: str) -> None:
        """Let paused processes go on (SIGCONT)."""
        self.kill(*names, signal="CONT")

    def partition(self, *names: str, apart_from: str | Sequence[str] | None = None) -> None:
        """Cut `names` off in both directions, as if the network lost every packet; returns when the nodes apply it.

        >>> cluster.partition("server1")                          # from everybody: nodes, manager, clients
        >>> cluster.partition("server1", "server2")               # these two are among themselves
        >>> cluster.partition("server1", apart_from="server2")    # from each other; all others reach both
        >>> cluster.partition("manager")                          # from all nodes
        >>> cluster.reconnect()                                   # all cuts end

        `names` are on one side, `apart_from` on the other; without it everybody else is, including processes that are
        started later. Those on the same side reach each other. A name is that of a node, and also applies to its
        replacement; or "manager", or "clients" for all clients together. Several cuts can hold at the same time; all
        last until `reconnect`.

        The nodes drop the messages themselves. So clients (and `health`) always reach the manager, and a paused node
        applies the cut from its first turn after `resume`. Messages that are already under way may still arrive.

        Raises LaunchError for a name that does not exist, UsageError for sides that are not possible.
        """
        apart = (apart_from,) if isinstance(apart_from, str) else apart_from
        partition = Partition(names, None if apart is None else tuple(apart))
        self._modify(do="partition", names=partition.names, apart_from=partition.apart_from)

    def reconnect(self) -> None:
        """End all partitions; returns when the nodes have confirmed it."""
        self._call(do="reconnect")

    def restart_manager(self) -> None:
        """Restart the manager on its port with its state; returns when it listens. It need not be running."""
        self._modify(do="restart")

    def close(self) -> None:
        """End the cluster; returns when no process is left. May be called again."""
        self._finalizer()

    def __enter__(self) -> LocalCluster:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        state = self.manager if self._finalizer.alive else "closed"
        return f"<LocalCluster of {len(self.names)} nodes, {state}>"

    def _repr_html_(self) -> str:
        """For notebooks."""
        try:
            with self._admin(1.0) as link:
                return status_table(link.status(), self.dashboard)
        except ZkvError as error:
            return table(str(error), (), (), self.dashboard if self._finalizer.alive else None)

    def _admin(self, timeout_s: float = 10.0) -> AdminLink:
        from zkv.runtime.client.admin_link import AdminLink

        if not self._finalizer.alive:
            raise LaunchError("this cluster has been closed")
        return AdminLink(self.manager, timeout_s=timeout_s, secret=self.secret)  # 10 s: the manager may restart

    def _wait(self, timeout_s: float, *, healthy: bool) -> dict[str, Any]:
        from zkv.runtime.client.admin_waits import poll_until_settled

        deadline = now_ms() / 1000 + timeout_s
        status: dict[str, Any] = {}
        with self._admin() as link, progress_bar("copies are made and moved") as show:
            for status in poll_until_settled(link, self._processes, healthy=healthy):
                show(status["short_shards"] + int(status["balance"]["copies"]))
                if now_ms() / 1000 > deadline:
                    moving, draining = status["moving"]["shards"], ", ".join(status["draining"]) or "nobody"
                    what = f"{moving} shards are moving, {draining} is being drained"
                    text = f"the cluster is {status['health']} and not at rest after {timeout_s:g} s: {what}"
                    raise TimedOut(text, outcome_unknown=False)
        return status

    def _processes(self) -> list[dict[str, Any]]:
        """The nodes' processes, in the form that `zkv.runtime.client.admin_waits` needs."""
        reply = self._call(do="status")
        return [{**node, "heard": reply["heard"][node["name"]]} for node in reply["status"]["nodes"]]

    def _modify(self, **request: Any) -> dict[str, Any]:
        self._disturbed = True
        return self._call(**request)

    def _call(self, timeout_s: float = 15.0, **request: Any) -> dict[str, Any]:
        if not self._finalizer.alive:
            raise LaunchError("this cluster has been closed")
        return call(self._run_dir, request, timeout_s=timeout_s)


def _stop_cluster(owner_pid: int, launcher: DetachedLauncher, run_dir: RunDir, temporary: bool) -> None:
    if os.getpid() != owner_pid:
        return  # this is a forked child of the owner: the cluster must go on
    try:
        call(run_dir, {"do": "stop"}, timeout_s=60.0)
    except LaunchError:
        pass  # it has ended already, or is ended below
    launcher.close_pipes()
    launcher.wait()
    if temporary:
        run_dir.remove()
