"""`LocalCluster`: a cluster on this machine, for tests, experiments and trying zkv out.

The same launcher that `zkv start` uses starts and supervises the processes, from a child process. When this process
exits for any reason, the launcher and all its processes exit too.
"""

from __future__ import annotations

import os
import shlex
import time
import warnings
import weakref
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, overload

from zkv._release import FOR_LOCAL_CLUSTERS, import_now, is_same_release
from zkv.core.durations import Duration, parse_duration, seconds
from zkv.core.units import as_bytes
from zkv.errors import LaunchError, SettingError, TimedOut, UsageError, ZkvError
from zkv.launcher.control.channel import call
from zkv.launcher.detached import DetachedLauncher, start_in_background
from zkv.launcher.files.backup_schedule import BackupOptions
from zkv.launcher.files.resume import Options
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.files.spec_builder import build_spec
from zkv.launcher.services import with_password, with_token
from zkv.launcher.spec import MANAGER, Autoscale, web_flags
from zkv.runtime.client.discovery import own_run_dirs
from zkv.runtime.client.isolation import allow
from zkv.runtime.files.places import expand_home
from zkv.runtime.partition_file import Partition
from zkv.text.notebook import progress_bar, status_table, table

if TYPE_CHECKING:
    from zkv.client import Client
    from zkv.runtime.client.admin_link import AdminLink
    from zkv.runtime.client.admin_users import UserAdmin

__all__ = ["LocalCluster"]


class LocalCluster:
    """A manager and the nodes `server1` … `serverN`, as processes on this machine with ports chosen by the system.

    >>> with LocalCluster(nodes=3, replicas=2) as cluster, cluster.client() as kv:
    ...     put = kv.put("key1", "value1")
    ...     cluster.kill(put.server)
    ...     kv.get("key1")
    'value1'

    The constructor returns when every shard is served. The cluster stops on `close`, at the end of the `with` block,
    when the object is garbage-collected, or when this process exits.

    On Linux, the timeouts of the methods do not count the time for which the cluster's processes wait for a processor.

    Attributes:
        manager: the manager's endpoint, which stays the same when the manager is restarted.
        secret: the path of the cluster's secret file, or "" if the cluster has no secret.
        dashboard: the URL of the web page with its token, or None if the cluster was started without `web`.
        gateway_url: the URL for Redis clients, or None if the cluster was started without `gateway`. If you have
            asked for a secret with `secure` or `secret`, the URL has no password, so that each client can give its own
            (docs/reference/gateway.md). Otherwise it has all that a client needs.
    """

    def __init__(
        self,
        nodes: int | None = None,
        replicas: int | None = None,
        *,
        port: int | None = None,
        manager_restart: bool | None = None,
        run_dir: str | os.PathLike[str] | None = None,
        start_timeout_s: Duration | None = None,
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
        gateway: bool | None = None,
        gateway_namespace: str | None = None,
        gateway_hold: str | None = None,
        backup_dir: str | os.PathLike[str] | Literal[False] | None = None,
        backup_every: Duration | str | None = None,
        backup_keep: int | None = None,
        log_level: str | None = None,
        log_format: str | None = None,
        restore: bool = False,
        fresh: bool = False,
        reshard: bool = False,
        allow_lost_shards: bool = False,
        **settings: int | Duration | str,
    ) -> None:
        """Start the cluster.

        `nodes` defaults to 3, or to as many as the other options need. `replicas` is the number of replicas of each
        key; it defaults to 3, or to the number of nodes if that is lower. The setting `joint_shards` defaults to
        "auto" unless you give `shards` or `autoscale` (docs/operating/sizing.md).

        `zones` and `weights` are assigned to the nodes round-robin. `memory_limit` limits the entries of each node, in
        bytes or as text such as `"256MiB"`. `shard_map` names a JSON file that assigns shards to nodes; the cluster
        follows changes to the file, which also determines `nodes` and `replicas`. `settings` are cluster settings by
        name (docs/reference/settings.md), such as `shards=64`, `lease_ms=300` or `eviction="lru"`.

        `port` is the manager's port; the default, 0, takes any free one. `manager_restart`, which is on by default,
        restarts a manager that dies. `respawn` replaces a node that dies with a new one of the same name. `autoscale`
        gives the minimum and maximum number of nodes, between which nodes are added and drained according to the load.
        `run_dir` is a directory for the logs, which is kept. Without it, a temporary directory is used, and removed at
        the end unless the start fails. `log_level` is "debug", "info" (the default), "warning" or "error", and
        `log_format` is "text" (the default) or "json". Both apply to all processes (docs/operating/monitoring.md).

        The start waits as long as it makes progress. `start_timeout_s` sets a fixed limit instead, which does not
        include the replay of stored data.

        `data_dir` stores the data, so that another `LocalCluster` can resume from it; without it the data is in memory
        only. With a `data_dir`, `durability` says what an acknowledged write survives: a power failure ("disk", the
        default) or only a crash of all processes ("process"). If the directory already holds data, every option that is
        not given keeps its previous value, except for `durability` and `secure=False`. False turns off `respawn`,
        `autoscale`, `shard_map`, `web`, `gateway` and `backup_dir`. `restore` confirms that `data_dir` is a copy or
        backup that this cluster should use. `fresh` deletes the data in it.

        A missing `data_dir` is created, unless `run_dir` records that the last cluster stored its data there; the start
        then needs `fresh`. If some shards cannot be served, the constructor stops the cluster and raises LaunchError.
        With `allow_lost_shards`, the cluster keeps running instead, so that you can repair it. If a disk is too full
        for writes, the cluster serves reads, and a RuntimeWarning names the nodes that refuse writes.

        With other `nodes` or `replicas` than before, the start waits until the data has moved, and drains surplus
        nodes. If that cannot be completed, the cluster runs, and a RuntimeWarning gives the reason. Other `shards` than
        before are refused, unless `reshard` allows the change (docs/operating/resharding.md). If `replicas` was never
        given, it rises with `nodes` up to its default.

        `backup_dir` turns on automatic backups (docs/operating/backup.md). `backup_every` is their interval, in seconds
        or as text such as `"15m"`, and defaults to a minute. `backup_keep` is the number of restore points to keep.
        If you give it without an interval, the backups are hourly.

        `secure` encrypts all connections and admits only peers that have the cluster's secret
        (docs/operating/security.md). It is on by default if there is a `data_dir`, unless ZKV_INSECURE=1 is set. A
        secret is generated unless `secret` names a file.

        `web` serves a live page at `dashboard`; `allow_changes` lets the page edit keys, and `allow_faults` lets it
        inject faults (docs/operating/monitoring.md). `gateway` serves Redis clients at `gateway_url`
        (docs/guide/gateway.md). `gateway_namespace` implies `gateway`, and names the namespace of its database 0, which
        defaults to `"redis"`. A name in braces, such as `"{redis}"`, keeps all its keys in one shard. `gateway_hold`
        also implies `gateway`, and says whether commands wait for the end of an outage ("always", the default) or fail
        ("never").

        Raises SettingError for invalid or conflicting settings, and LaunchError if the cluster cannot be started.
        """
        if not is_same_release():
            raise LaunchError("zkv was upgraded or removed while this process was running: restart the process")
        start_timeout_s = seconds(start_timeout_s)
        for name, setting in settings.items():
            if name.endswith("_s") and not name.endswith("_per_s") and not isinstance(setting, str):
                settings[name] = seconds(setting)
        if isinstance(autoscale, Autoscale):
            autoscale = replace(autoscale, hold_s=seconds(autoscale.hold_s), cooldown_s=seconds(autoscale.cooldown_s))
        self._temporary = run_dir is None
        if run_dir is None:
            import tempfile

            try:
                run_dir = tempfile.mkdtemp(prefix="zkv-")
            except OSError as error:
                raise LaunchError(f"cannot create a temporary directory ({error.strerror}): give run_dir") from None
        self._run_dir = RunDir(Path(expand_home(run_dir)))
        try:
            data_path = None if data_dir is None else os.path.abspath(expand_home(data_dir))
            if data_dir == "":
                raise SettingError("data_dir is an empty string: give a directory, or omit it")
            for name, given in (("nodes", nodes or 0), ("port", port or 0), ("start_timeout_s", start_timeout_s)):
                if not isinstance(given, int | float | None):
                    raise SettingError(f"{name} must be a number, not {given!r}")
            if memory_limit is not None:
                if "memory_limit_bytes" in settings:
                    raise SettingError("memory_limit and memory_limit_bytes are the same setting: give only one")
                settings["memory_limit_bytes"] = as_bytes(memory_limit)
            flags = web_flags(bool(web), allow_changes, allow_faults)
            every_s = parse_duration(backup_every) if isinstance(backup_every, str) else seconds(backup_every)
            options = Options(
                nodes=None if shard_map else nodes,
                replicas=None if shard_map else replicas,
                port=port,
                manager_restart=manager_restart,
                respawn=respawn,
                autoscale=Autoscale(*autoscale) if isinstance(autoscale, tuple) else autoscale,
                shard_map=os.fspath(shard_map) if isinstance(shard_map, os.PathLike) else shard_map,
                web=False if flags is None and web is not None else flags,
                gateway=gateway,
                gateway_namespace=gateway_namespace,
                gateway_hold=gateway_hold,
                backup=BackupOptions(backup_dir, every_s, backup_keep),
                log_level=log_level,
                log_format=log_format,
                zones=zones,
                weights=weights,
                durability=durability,
                secure=secure,
                secret=secret,
                settings=settings,
                fresh=fresh,
                restore=restore,
            )
            built = build_spec(
                options,
                run_dir=str(self._run_dir.path),
                data_dir=data_path,
                default_port=0,
                is_temporary=data_path is None,
                insecure=_is_insecure_by_variable(),
                bound_to_parent=True,
                ephemeral=self._temporary,
                start_timeout_s=start_timeout_s,
            )
        except ValueError:
            if self._temporary:
                self._run_dir.remove()
            raise
        try:
            if (reshard or built.outgrows) and built.previous and built.has_other_shards:
                from zkv.launcher.resharding.change import change_shards

                change_shards(built.spec, built.previous, lambda _: None)
            launcher = start_in_background(built.spec)
        except LaunchError:
            if self._temporary and not any(self.run_dir.rglob(f"{MANAGER}.log")):  # there are no logs to keep
                self._run_dir.remove()
            raise
        self._names = [node["name"] for node in launcher.status["nodes"]]
        self._disturbed = False
        self._has_given_shards = "shards" in settings
        self.launcher_pid: int = launcher.process.pid
        self.manager: str = launcher.status["manager"]["endpoint"]
        allow(self.manager)  # a test may be isolated later, and this cluster may serve many tests
        own_run_dirs[self.manager] = str(self._run_dir.path)
        self.secret: str = built.spec.secret_file
        self._page_url: str | None = launcher.status.get("web", {}).get("address")
        self.dashboard: str | None = None
        self.gateway_url: str | None = launcher.status.get("gateway", {}).get("address")
        self._finalizer = weakref.finalize(
            self, _stop_cluster, os.getpid(), launcher, self._run_dir, self._temporary, data_path
        )
        if "lacks_data" in launcher.status and not allow_lost_shards:
            self.close()
            raise LaunchError(_describe_lost_shards(launcher.status, data_path))
        if self._page_url is not None:
            self.dashboard = with_token(self._page_url, self.secret)
        if self.gateway_url is not None and built.spec.has_default_secret:
            self.gateway_url = with_password(self.gateway_url, self.secret)
        notes = [*built.warnings, *built.notes]
        notes += [f"{name}: {why}" for name, why in launcher.status.get("warnings", {}).items()]
        try:
            for note in notes:
                warnings.warn(note, RuntimeWarning, stacklevel=2)
        except RuntimeWarning:  # warnings are errors in this program, so the caller never gets the cluster
            self.close()
            raise

    @property
    def run_dir(self) -> Path:
        """The directory that holds the logs."""
        return self._run_dir.path

    @property
    def names(self) -> list[str]:
        """The names of all nodes, including those that were added, have left or have died."""
        try:
            self._names = [node["name"] for node in self.status()["nodes"]]
        except LaunchError:
            pass  # the cluster is closed or its launcher has exited: return the last known names
        return list(self._names)

    @property
    def disturbed(self) -> bool:
        """Whether this object has killed, paused, partitioned, restarted, added or drained any process."""
        return self._disturbed

    def client(self, **options: Any) -> Client:
        """Return a new `zkv.Client` for this cluster, with `options` such as `namespace`.

        The caller must close it. The client keeps the cluster from being garbage-collected.
        """
        from zkv.client import Client
        from zkv.client.internal.clients import set_local_cluster

        options.setdefault("secret", self.secret)
        client = Client(self.manager, **options)
        set_local_cluster(client, self)
        return client

    def add_user(self, name: str, *, read: str | Iterable[str] = (), write: str | Iterable[str] = ()) -> str:
        """Add a user with access to these namespaces, and return the path of its secret file.

        Pass the path as `secret` to `client`. The namespace "" stands for the keys without one. Raises UsageError if
        the cluster has no secret, or if a name is invalid or in use.
        """
        from zkv.runtime.client.admin_users import grants_of
        from zkv.runtime.transport.secret import read_secrets, write_secrets

        with self._users() as users:
            user, _ = users.add(name, grants_of(read, write))
        path = str(self.run_dir / f"user-{name}-{user.id:016x}.secret")  # a removed user's clients reload their file
        write_secrets(path, [secret.for_user(user) for secret in read_secrets(self.secret)], replace=False)
        return path

    def remove_user(self, name: str) -> None:
        """Remove a user, which ends its connections and waits. Raises UsageError if there is none of this name."""
        with self._users() as users:
            users.remove(name)

    def set_namespace(self, name: str, *, quota: int | str | None = None, eviction: str | None = None) -> None:
        """Set the quota or the eviction policy of a namespace, and return when the nodes that are up apply it.

        `quota` limits one replica of the namespace (see docs/guide/namespaces.md). It is a number of bytes, a size such
        as "2GiB", or "none" for no quota. The smallest quota is 16 KiB. `eviction` is "none", "lru", "ttl", or
        "cluster" for the cluster's setting. An argument that is omitted keeps its value. If the namespace holds more
        than the quota and evicts, it loses keys at once. Raises UsageError for an invalid name or value, and TimedOut
        if a node that is up has not confirmed the change within ten seconds.
        """
        from zkv.runtime.client.admin_namespaces import NamespaceAdmin, policy_changes

        with self._admin() as link:
            namespaces = NamespaceAdmin(link)
            lagging = namespaces.still_up(namespaces.change(name, policy_changes(quota, eviction)))
        if lagging:
            problem = f"the change is stored, but {', '.join(lagging)} did not confirm it"
            raise TimedOut(f"{problem}: repeat the call to wait again", outcome_unknown=True)

    def namespaces(self) -> dict[str, dict[str, Any]]:
        """Return the namespaces that have keys or a policy, by name. The name "" stands for the keys without one.

        Each has the fields "keys", "bytes", "quota_bytes", "eviction" and "refusing", as in
        `zkv admin namespace list --json`.
        """
        from zkv.runtime.client.admin_namespaces import NamespaceAdmin

        with self._admin() as link:
            return {row.pop("name") or "": row for row in NamespaceAdmin(link).listing()["namespaces"]}

    def status(self) -> dict[str, Any]:
        """Return the state of the processes.

        The result is `{"manager": {"endpoint", "pid", "up"}, "nodes": [{"name", "pid", "endpoint", "up", "state",
        "boot"}]}`. For a node that has exited, the pid is None and the state is "dead", "respawning", or "left" if it
        was drained or asked to exit.
        """
        status: dict[str, Any] = self._call(do="status")["status"]
        return status

    def health(self) -> dict[str, Any]:
        """Return the cluster's health as the dict that `zkv status --json` prints. Raises ManagerUnreachable."""
        with self._admin() as link:
            return link.status()

    def events(self, after: int = 0) -> list[dict[str, Any]]:
        """Return at most 1000 of the manager's events after number `after`.

        Each is a dict with "number", "time_ms", "kind", "text" and further fields. Raises ManagerUnreachable.
        """
        with self._admin() as link:
            return link.events(after)[0]

    def wait_healthy(self, timeout_s: Duration = 30.0) -> dict[str, Any]:
        """Wait until the cluster is healthy and all replicas are in place, and return the result of `health`.

        After `pause` or `partition`, this also waits until the manager has marked the unreachable nodes as down. After
        `resume` or `reconnect`, it waits until they are members again. It does not wait for free memory, so the result
        says "degraded" if a full node refuses writes. Raises TimedOut or ManagerUnreachable.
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
        """Start one node and return its name, or start `count` nodes and return a list of their names.

        `zone` defaults to the cluster's zone with the fewest nodes. `memory_limit` limits the entries of each new node,
        in bytes or as text such as "256MiB", and defaults to the cluster's limit. With `wait`, return only when the
        nodes hold their share of the replicas and no shard is moving.

        Joint shards are spread once there are more nodes than replicas, and transactions then cost more. If the cluster
        has only one shard, a RuntimeWarning says how to use the further nodes, unless you have given `shards` yourself.

        Raises UsageError or LaunchError, and with `wait` also TimedOut or ManagerUnreachable.
        """
        is_count_valid = count is None or (type(count) is int and count >= 1)
        if not is_count_valid or not isinstance(zone, str):
            raise UsageError(f"add needs a count of at least 1 and a zone name, not {count!r} and {zone!r}")
        timeout_s = seconds(timeout_s)
        limit = None if memory_limit is None else as_bytes(memory_limit)
        request = {"count": count or 1, "zone": zone, "weight": weight, "memory_limit_bytes": limit}
        reply = self._modify(do="add", timeout_s=max(timeout_s, 15.0), **request)
        names = [node["name"] for node in reply["nodes"]]
        if wait:
            self._wait(timeout_s, healthy=False)
        if reply["note"] and not self._has_given_shards:
            warnings.warn(reply["note"], RuntimeWarning, stacklevel=2)
        return names if count is not None else names[0]

    def drain(self, name: str, *, force: bool = False, wait: bool = True, timeout_s: Duration = 60.0) -> None:
        """Move all replicas off a node, and then stop it.

        `force` allows this even if too few nodes for all replicas or too little memory would remain. With `wait`,
        return only when the process has exited.

        Raises AdminRefused (a UsageError) with the reason. With `wait`, also raises TimedOut, ManagerUnreachable, or
        Unavailable if the node dies before it is empty.
        """
        from zkv.runtime.client.admin_waits import POLL_S, poll_until_drained

        timeout_s = seconds(timeout_s)
        deadline = self._run_dir.deadline(timeout_s)
        self._disturbed = True
        with self._admin() as link, progress_bar(f"draining {name}") as show:
            boot = link.drain(name, force=force).get("boot")
            if not wait:
                return
            for left in poll_until_drained(link, name, boot):
                show(left)
                if deadline.has_passed():
                    raise TimedOut(f"{name} still holds {left} copies after {timeout_s:g} s", outcome_unknown=False)
        while any(node["name"] == name and node["up"] for node in self.status()["nodes"]):
            if deadline.has_passed():
                raise TimedOut(f"{name} is drained but still running after {timeout_s:g} s", outcome_unknown=False)
            time.sleep(POLL_S)

    def kill(self, *names: str, signal: str = "KILL") -> None:
        """Kill processes, such as `"server1"` or `"manager"`, all at the same time, and return when they are dead.

        `signal` is KILL, TERM, STOP or CONT. For signals other than KILL, this returns as soon as they are sent. Raises
        LaunchError for an unknown name or a process that is not running.
        """
        self._modify(do="kill", names=list(names), signal=signal)

    def pause(self, *names: str) -> None:
        """Suspend processes with SIGSTOP. To the other processes they appear unreachable."""
        self.kill(*names, signal="STOP")

    def resume(self, *names: str) -> None:
        """Resume paused processes with SIGCONT."""
        self.kill(*names, signal="CONT")

    def partition(self, *names: str, apart_from: str | Sequence[str] | None = None) -> None:
        """Cut the processes `names` off from the others, as if the network dropped all packets in both directions.

        >>> cluster.partition("server1")                          # from all nodes, the manager and clients
        >>> cluster.partition("server1", "server2")               # these two reach only each other
        >>> cluster.partition("server1", apart_from="server2")    # from each other; all others reach both
        >>> cluster.partition("manager")                          # from all nodes
        >>> cluster.reconnect()                                   # heal all partitions

        `names` are on one side and `apart_from` on the other, which defaults to all other processes, including those
        started later. Processes on the same side reach each other. A name is "manager", "clients" for all clients
        together, or the name of a node, which also covers its replacement. Several partitions can be in effect at once,
        and all last until `reconnect`.

        This returns when the nodes have applied the partition. The nodes drop the messages themselves, so clients (and
        `health`) always reach the manager. A node that is paused or still starting is not awaited, and applies the
        partition as soon as it runs. Messages that are already in flight may still arrive.

        Raises LaunchError for an unknown name, and UsageError for an impossible combination of sides.
        """
        apart = (apart_from,) if isinstance(apart_from, str) else apart_from
        partition = Partition(names, None if apart is None else tuple(apart))
        self._modify(do="partition", names=partition.names, apart_from=partition.apart_from)

    def reconnect(self) -> None:
        """Heal all partitions, and return when all nodes that are not paused or starting have confirmed it."""
        self._call(do="reconnect")

    def restart_manager(self) -> None:
        """Restart the manager, running or not, with the same port and state. Return when it is listening."""
        self._modify(do="restart")

    def close(self) -> None:
        """Stop the cluster, and return when all its processes have exited. Idempotent.

        If the cluster has a `data_dir`, a RuntimeWarning names the nodes that could not save their data there, for
        example because the disk has failed. Nodes that had exited before are not reported.
        """
        self._finalizer()

    def __enter__(self) -> LocalCluster:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._finalizer()  # not through `close`, so that a warning names the caller's line in both cases

    def __repr__(self) -> str:
        state = self.manager if self._finalizer.alive else "closed"
        return f"<LocalCluster of {len(self.names)} nodes, {state}>"

    def _repr_html_(self) -> str:
        """Render the cluster's status for notebooks. They are saved and shared, so the link has no token."""
        try:
            with self._admin(1.0) as link:
                return status_table(link.status(), self._page_url)
        except ZkvError as error:
            return table(str(error), (), (), self._page_url if self._finalizer.alive else None)

    def _admin(self, timeout_s: float = 10.0) -> AdminLink:
        from zkv.runtime.client.admin_link import AdminLink

        if not self._finalizer.alive:
            raise LaunchError("this cluster has been closed")
        # The manager may be restarting, so its absence does not end a call early.
        return AdminLink(self.manager, timeout_s=timeout_s, secret=self.secret, run_dir=self.run_dir)

    @contextmanager
    def _users(self) -> Iterator[UserAdmin]:
        from zkv.runtime.client.admin_users import UserAdmin

        if not self.secret:
            raise UsageError("users need a cluster with a secret: start it with secure=True")
        with self._admin() as link:
            yield UserAdmin(link)

    def _wait(self, timeout_s: float, *, healthy: bool) -> dict[str, Any]:
        from zkv.runtime.client.admin_waits import poll_until_settled

        deadline = self._run_dir.deadline(timeout_s)
        status: dict[str, Any] = {}
        with self._admin() as link, progress_bar("copying and moving replicas") as show:
            for status in poll_until_settled(link, self._processes, healthy=healthy):
                show(status["short_shards"] + int(status["balance"]["copies"]))
                if deadline.has_passed():
                    moving = status["moving"]["shards"]
                    draining = ", ".join(status["draining"]) or "none"
                    what = f"shards moving: {moving}; nodes draining: {draining}"
                    text = f"the cluster is {status['health']} and has not settled after {timeout_s:g} s ({what})"
                    raise TimedOut(text, outcome_unknown=False)
        return status

    def _processes(self) -> list[dict[str, Any]]:
        """Return the nodes' processes in the form that `zkv.runtime.client.admin_waits` needs."""
        reply = self._call(do="status")
        return [{**node, "heard": reply["heard"][node["name"]]} for node in reply["status"]["nodes"]]

    def _modify(self, **request: Any) -> dict[str, Any]:
        self._disturbed = True
        return self._call(**request)

    def _call(self, timeout_s: float = 15.0, **request: Any) -> dict[str, Any]:
        if not self._finalizer.alive:
            raise LaunchError("this cluster has been closed")
        return call(self._run_dir, request, timeout_s=timeout_s)


def _is_insecure_by_variable() -> bool:
    """Return whether ZKV_INSECURE is set to one of the values that the commands take as true."""
    return os.environ.get("ZKV_INSECURE", "").strip().lower() in ("1", "true", "t", "yes", "y", "on")


def _describe_lost_shards(status: dict[str, Any], data_dir: str | None) -> str:
    reasons = "".join(f" ({name}: {why})" for name, why in status.get("warnings", {}).items())
    return (
        f"some shards cannot be served, because their current data is missing from {data_dir}{reasons}: put the "
        "nodes' directories back, or start with allow_lost_shards=True, which serves the other shards, and follow the "
        "advice of `zkv status --manager ADDRESS`"
    )


def _stop_cluster(
    owner_pid: int, launcher: DetachedLauncher, run_dir: RunDir, temporary: bool, data_dir: str | None
) -> None:
    if os.getpid() != owner_pid:
        return  # a forked child of the owner must not stop the cluster
    try:
        outcome = call(run_dir, {"do": "stop"}, timeout_s=60.0)
    except LaunchError:
        outcome = {}  # the launcher has already exited, or is stopped below
    launcher.close_pipes()
    launcher.wait()
    if temporary:
        run_dir.remove()
    if data_dir is not None:  # last, because the program may turn warnings into exceptions
        for problem in _describe_unsaved(outcome, data_dir):
            warnings.warn(problem, RuntimeWarning, stacklevel=4)


def _describe_unsaved(outcome: dict[str, Any], data_dir: str) -> Iterator[str]:
    """Yield a message for each part of the data directory that a stop with this reply could not bring up to date."""
    not_saved = outcome.get("not_saved")
    if not_saved:
        yield (
            f"not every node has saved its data ({'; '.join(not_saved.values())}): run "
            f"`zkv admin verify {shlex.quote(data_dir)}`. Data may be lost unless every shard has a complete replica"
        )
    for file, why in outcome.get("unsaved", {}).items():
        if Path(file).is_relative_to(data_dir):
            yield f"{file} could not be written ({why}): the next start may lack recent changes"


import_now(FOR_LOCAL_CLUSTERS)
