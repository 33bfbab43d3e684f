"""Defines `ClusterSpec`, which describes the cluster that a launcher starts, and the types of its fields.

A detached launcher receives its spec as one line of JSON. Some of the fields are also stored in `plan.json`, under the
same names.
"""

from __future__ import annotations

import json
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, NamedTuple

from zkv.core.backups import BackupSchedule
from zkv.core.locations import checked_gateway_namespace
from zkv.core.placement.initial import natural_order
from zkv.core.placement.layout import LayoutError, parse
from zkv.core.settings import CHANGEABLE, LIVE, ClusterSettings, NodeConfig, is_loopback, join_endpoint, settings_of
from zkv.errors import SettingError
from zkv.launcher.fixed_ports import OF_MANAGERS, FixedPorts, check_ports, port_flags
from zkv.migrations.launchers import current_settings
from zkv.runtime.logs.options import DEFAULT_LOGS, LogOptions
from zkv.runtime.manager.placement_file import read_layout

__all__ = [
    "BACKUP",
    "DISK",
    "HOLD_MODES",
    "MANAGER",
    "RESIZE",
    "WRITES",
    "Autoscale",
    "ClusterSpec",
    "Remote",
    "NodeTraits",
    "check_web_installed",
    "node_names",
    "nodes_of_shard_map",
]

MANAGER: Final = "manager"
"""The process name of the manager. The nodes are `server1` … `serverN`."""
BACKUP: Final = "backup"
"""The name of the process that makes automatic backups."""
HOLD_MODES: Final = ("always", "never")
"""The values of a gateway's option `--hold`."""
DISK: Final = "disk"
"""The subject of the warning that some nodes refuse writes because of their disks."""
RESIZE: Final = "resize"
"""The subject of the warning that a start has not reached its new numbers of nodes and replicas."""
WRITES: Final = "writes"
"""The subject of the warning that too few nodes are running for a write."""


def node_names(nodes: int) -> list[str]:
    """Return the names `server1` … `serverN`."""
    return [f"server{number}" for number in range(1, nodes + 1)]


def web_flags(web: bool, allow_changes: bool, allow_faults: bool) -> list[str] | None:
    """Return the value for `ClusterSpec.web`. Either permission implies `web`."""
    flags = []
    if allow_changes:
        flags.append("--allow-changes")
    if allow_faults:
        flags.append("--allow-faults")
    return flags if web or flags else None


def check_web_installed() -> None:
    """Raise SettingError unless the packages of the extra `web` are installed."""
    if not all(map(find_spec, ("nicegui", "prometheus_client"))):
        raise SettingError("the web page needs the extra `web`: run pip install '.[web]' in a clone of zkv")


class NodeTraits(NamedTuple):
    """The settings that may differ between nodes. The spec supplies those that are not set."""

    zone: str = ""
    weight: float | None = None
    memory_limit_bytes: int | None = None

    def flags(self) -> list[str]:
        """Return the corresponding flags of `zkv node`."""
        limit = [] if self.memory_limit_bytes is None else ["--memory-limit", str(self.memory_limit_bytes)]
        return ["--zone", self.zone, "--weight", str(self.weight), *limit]


class Remote(NamedTuple):
    """The settings of a cluster on other machines (`zkv.launcher.remote`)."""

    on: str
    """`slurm`, `allocation`, or `ssh:` followed by the absolute path of a hosts file."""
    python: str = ""
    state: str = ""
    """The etcd for the managers' state; "" if the launcher stores it."""
    directory: str = ""
    """The directory in which each machine stores its data; "" for memory only."""
    options: Sequence[str] = ()
    """Extra options for `ssh`, or for the Slurm jobs."""


@dataclass(frozen=True, slots=True)
class Autoscale:
    """The bounds within which nodes are added and drained. Raises SettingError if they are invalid."""

    low: int
    high: int
    hold_s: float = 10.0
    """How long the same advice must persist before it is followed."""
    cooldown_s: float = 30.0
    """Minimum time between two changes."""

    def __post_init__(self) -> None:
        if not 1 <= self.low <= self.high:
            raise SettingError(f"autoscale must be MIN:MAX with 1 <= MIN <= MAX, not {self.low}:{self.high}")

    @classmethod
    def parse(cls, text: str, hold_s: float, cooldown_s: float) -> Autoscale:
        """Parse `MIN:MAX`. Raises SettingError."""
        low, _, high = text.partition(":")
        if not all(bound.isascii() and bound.isdigit() for bound in (low, high)):
            raise SettingError(f"autoscale must be MIN:MAX, for example 3:7, not {text!r}")
        return cls(int(low), int(high), hold_s, cooldown_s)


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """The description of a cluster to start. Raises SettingError for invalid or conflicting settings."""

    run_dir: str
    """Absolute path of the run directory."""
    nodes: int
    replicas: int
    port: int = 0
    """The manager's port; 0 takes any free one."""
    bind: str = ""
    """The IP address on which all processes listen; "" for loopback. It is stored, but not inherited."""
    insecure: bool = False
    """Whether `bind` may expose a cluster without a secret, and services without TLS. It is not stored."""
    settings: dict[str, int | float | str] = field(default_factory=dict)
    """Other cluster settings that differ from their defaults, by name, such as `lease_ms` or `shards`."""
    given_settings: tuple[str, ...] = ()
    """The names of those `settings` that were given for this start, and not inherited from the last one."""
    manager_restart: bool = True
    """Whether a manager that dies is restarted."""
    zones: tuple[str, ...] = ()
    """Zones, assigned to the nodes round-robin. A node that is added later gets the zone with the fewest nodes."""
    weights: tuple[float, ...] = ()
    """Weights, assigned to the nodes round-robin. If there are none, each node has weight 1."""
    respawn: bool = False
    """Whether a node that dies is replaced by a new one with the same name."""
    autoscale: Autoscale | None = None
    """If set, nodes are added and drained on the manager's advice."""
    shard_map: str | None = None
    """Absolute path of the operator's placement file, which `nodes` and `replicas` must agree with."""
    data_dir: str | None = None
    """Absolute path of the data directory (`zkv.launcher.files.datadir`); None to discard the data at the stop."""
    durability: str = "disk"
    """The durability mode of all nodes, if there is a data directory. It is stored, but not inherited."""
    secure: bool = False
    """Whether connections are encrypted and require a secret."""
    secret: str = ""
    """Absolute path of the secret file; "" to let the launcher generate one."""
    has_default_secret: bool = False
    """Whether the cluster is `secure` although the user has not asked for that (`zkv.launcher.files.security`)."""
    ports: FixedPorts = field(default_factory=dict)
    """The other ports that are fixed (`zkv.launcher.fixed_ports`). None of them is 0 or empty."""
    no_direct: bool = False
    """Whether the nodes offer no direct connections. It is not stored."""
    unkept_flags: Sequence[str] = field(default_factory=list, compare=False)
    """The flags of this start that the next one does not inherit, and that `zkv stop` therefore repeats."""
    remote: Remote | None = None
    """If set, the cluster runs on other machines, and `data_dir` holds only the launcher's own files."""
    web: Sequence[str] | None = None
    """The flags for `zkv web`; None to run without it."""
    gateway: bool = False
    """Whether to run `zkv gateway`."""
    gateway_port: int | None = None
    """Its port, or 0 for any free one. None stands for the usual port, if that is free and `port` is not 0."""
    gateway_namespace: str | None = None
    """The namespace of its database 0; None for the gateway's default. It is stored even if there is no gateway."""
    gateway_hold: str | None = None
    """One of `HOLD_MODES`; None for the gateway's default. It is stored even if there is no gateway."""
    backup: BackupSchedule | None = None
    """If set, the launcher runs `zkv admin backup`. The directory is an absolute path on the launcher's machine."""
    log_level: str | None = None
    log_format: str | None = None
    """The options for the logs of the launcher and all its processes; None for the defaults."""
    fresh: bool = False
    """Whether to delete existing data instead of resuming from it."""
    restore: bool = False
    """Whether the data is a copy that this cluster should adopt."""
    resumes: bool = False
    """Whether `nodes` comes from an earlier cluster, which may have grown or shrunk beyond `autoscale`."""
    resizes: bool = False
    """Whether this start changes the numbers of nodes or replicas, or repeats a start that has not finished that."""
    bound_to_parent: bool = False
    """Whether the launcher and all its processes exit as soon as the launcher's parent exits."""
    ephemeral: bool = False
    """Whether the run directory is removed if the cluster stops because the launcher's parent has exited."""
    start_timeout_s: float | None = None
    """Timeout for the start, until every shard is served; None to wait as long as there is progress."""
    private_nodes: dict[str, NodeTraits] = field(default_factory=dict)
    """If there are any, these nodes form a private cluster (`zkv.launcher.resharding`)."""
    keeps_replicas: bool = False
    """Whether `replicas` is inherited from the last start, so that a value in the manager's state takes precedence."""
    given_numbers: dict[str, int] = field(default_factory=dict)
    """What the user has last given, at this start or an earlier one; see `zkv.launcher.files.repeated_options`."""
    wanted_replicas: int | None = None
    """The number of replicas that the user gave, or else the default, if `replicas` is lower for lack of nodes."""

    def __post_init__(self) -> None:
        given = {name: value for name, value in self.settings.items() if name in self.given_settings}
        object.__setattr__(self, "settings", current_settings(self.settings) | given)  # the others come from a plan
        if self.web is not None:
            check_web_installed()
        if not 0 <= self.port <= 65535:
            raise SettingError(f"port must be from 0 (any free one) to 65535, not {self.port}")
        check_ports({"port": self.port, **self.ports})
        if self.is_exposed and not self.insecure:
            self._check_exposure()
        if not isinstance(self.gateway, bool):
            raise SettingError(f"gateway must be True or False, not {self.gateway!r}")
        if self.gateway_namespace is not None:
            checked_gateway_namespace(self.gateway_namespace)
        if self.gateway_hold not in (None, *HOLD_MODES):
            raise SettingError(f"gateway_hold must be one of {', '.join(HOLD_MODES)}, not {self.gateway_hold!r}")
        for name, path in (("run_dir", self.run_dir), ("shard_map", self.shard_map), ("data_dir", self.data_dir)):
            if path is not None and not Path(path).is_absolute():
                raise SettingError(f"{name} must be an absolute path, not {path}")
        for weight in self.weights:
            NodeConfig(name="server1", weight=weight)  # raises SettingError for an invalid weight
        NodeConfig(name="server1", durability=self.durability)
        if self.data_dir == self.run_dir:
            raise SettingError(f"data_dir and run_dir are both {self.run_dir}: use two different directories")
        if self.restore and (self.fresh or self.data_dir is None):
            raise SettingError("restore needs stored data: give data_dir, and do not use fresh or durability none")
        _ = self.logs  # raises SettingError
        if not all(self.zones):
            raise SettingError("zones must not contain an empty name")
        try:
            self.cluster_settings()
        except TypeError:
            known = ", ".join(sorted(ClusterSettings.__slots__))
            unknown = ", ".join(sorted(set(self.settings) - set(ClusterSettings.__slots__)))
            raise SettingError(f"unknown cluster setting {unknown}: choose from {known}") from None
        settings = self.cluster_settings()
        has_disks = self.remote.directory if self.remote else self.data_dir
        if settings.overflow == "disk" and (not has_disks or not settings.memory_limit_bytes):
            raise SettingError(
                "overflow disk needs a directory for the data (data_dir, and a durability other than none) and a "
                "memory_limit above which values are spilled to disk"
            )
        if self.autoscale is not None:
            if not isinstance(self.autoscale, Autoscale):
                raise SettingError(f"autoscale must be a pair such as (3, 7), not {self.autoscale!r}")
            self._check_autoscale(self.autoscale)

    def _check_exposure(self) -> None:
        if not self.secure:
            raise SettingError(
                f"refusing to listen on {self.bind} without a secret, because any peer could read and delete all data: "
                "add --secure or --secret FILE, or pass --insecure (ZKV_INSECURE=1) if you trust the network"
            )
        trusting = "If you trust the network, pass both --secure and --insecure"
        if self.gateway:
            raise SettingError(
                f"refusing to serve Redis clients on {self.bind}, because their passwords would cross the network in "
                f"clear text: start with --no-gateway, and run `zkv gateway` with --tls-cert. {trusting}"
            )
        if self.web is not None:
            raise SettingError(
                f"refusing to serve the web page on {self.bind}, because its token would cross the network in clear "
                f"text: start with --no-web, run `zkv web` on loopback, and reach it with `ssh -L`. {trusting}"
            )

    def _check_autoscale(self, bounds: Autoscale) -> None:
        if not self.resumes and not bounds.low <= self.nodes <= bounds.high:
            raise SettingError(f"nodes must be within `autoscale` {bounds.low}:{bounds.high}, not {self.nodes}")
        if self.shard_map is not None:
            raise SettingError("autoscale must not be combined with shard_map, which fixes the nodes: choose one")

    @property
    def is_exposed(self) -> bool:
        """Whether the processes listen on an address that other machines or containers may reach."""
        return bool(self.bind) and not is_loopback(join_endpoint(self.bind, 0))

    @property
    def logs(self) -> LogOptions:
        """The level and the format of all logs."""
        return LogOptions(self.log_level or DEFAULT_LOGS.level, self.log_format or DEFAULT_LOGS.format)

    @property
    def secret_file(self) -> str:
        """Path of the cluster's secret file; "" if it has none."""
        if not self.secure:
            return ""
        return self.secret or str(Path(self.data_dir or self.run_dir, "secret"))

    def storage_flags(self, node_dir: str | None) -> list[str]:
        """Return the flags of `zkv node` that say where it keeps its data. `node_dir` is None for memory only."""
        if node_dir is None:
            return ["--in-memory"]
        return ["--data-dir", node_dir, "--durability", self.durability]

    def weight(self, index: int) -> float:
        """Return the weight of the node with this zero-based index."""
        return self.weights[index % len(self.weights)] if self.weights else 1.0

    def surplus(self, members: Mapping[str, NodeTraits]) -> list[str]:
        """Return those of an earlier cluster's `members` that this start drains: the last ones of the largest zones."""
        zone_sizes: Counter[str] = Counter()
        place_in_zone = {}
        for name in sorted(members, key=natural_order):
            zone_sizes[members[name].zone] += 1
            place_in_zone[name] = zone_sizes[members[name].zone]
        return sorted(place_in_zone, key=place_in_zone.__getitem__)[self.nodes :]

    def cluster_settings(self) -> ClusterSettings:
        """Return the validated cluster settings."""
        # Typed as Any, because ClusterSettings checks the type of each value itself.
        rest: dict[str, Any] = dict(self.settings)
        return ClusterSettings(nodes=self.nodes, replicas=self.replicas, **rest)

    def manager_flags(self) -> list[str]:
        """Return the flags of `zkv manager` that describe the cluster."""
        placed = ["--shard-map", self.shard_map] if self.shard_map is not None else []
        ports = port_flags(self.ports, *OF_MANAGERS)
        return _setting_flags({"nodes": self.nodes, "replicas": self.replicas, **self.settings}) + placed + ports

    def amend_flags(self) -> list[str]:
        """Return the further flags with which a manager applies this spec to a stored cluster.

        The manager's state has the newest value of a setting that `zkv admin set` can change, so an inherited value
        does not replace it.
        """
        defaults = ClusterSettings().to_wire()
        omitted = {name: defaults[name] for name in sorted(CHANGEABLE - {*LIVE, *self.settings})}
        given = self.given_settings if self.keeps_replicas else (*self.given_settings, "replicas")
        kept = [name for name in LIVE if name not in given]
        return ["--amend", "--keep", ",".join(kept), *_setting_flags(omitted)]

    def changes(self, previous: Mapping[str, Any]) -> bool:
        """Return whether this start has fewer nodes, or other replicas, ports or settings, than the `previous` one."""
        given = {name: self.settings[name] for name in self.given_settings}
        has_other_replicas = not self.keeps_replicas and self.replicas != previous["replicas"]
        has_other_size = self.nodes < previous["nodes"] or has_other_replicas
        has_other_ports = self.ports != previous.get("options", {}).get("ports", {})
        return has_other_size or has_other_ports or not given.items() <= previous["settings"].items()

    def to_json(self) -> str:
        """Return the spec as one line of JSON."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, line: str) -> ClusterSpec:
        """Parse the output of `to_json`."""
        body = json.loads(line)
        if body["autoscale"] is not None:
            body["autoscale"] = Autoscale(**body["autoscale"])
        if body["backup"]:
            body["backup"] = BackupSchedule(**body["backup"])
        if body["remote"]:
            body["remote"] = Remote(*body["remote"])
        body["private_nodes"] = {name: NodeTraits(*row) for name, row in body["private_nodes"].items()}
        return cls(**body | {name: tuple(body[name]) for name in ("given_settings", "zones", "weights")})


def _setting_flags(settings: Mapping[str, object]) -> list[str]:
    flags = {setting.name: setting.flag for setting in settings_of(ClusterSettings)}
    return [part for name, value in settings.items() for part in (flags[name], str(value))]


def nodes_of_shard_map(path: str, nodes: int | None, replicas: int | None) -> tuple[str, int, int]:
    """Read the operator's placement file, and return its absolute path and its numbers of nodes and replicas.

    `nodes` and `replicas` are the numbers that the user also gave, or None. Raises SettingError if the file is
    unreadable or invalid, disagrees with these numbers, or names nodes other than `server1` … `serverN`.
    """
    absolute = str(Path(os.path.expanduser(path)).absolute())
    try:
        layout = parse(read_layout(absolute))
    except OSError as error:
        raise SettingError(f"the placement {path} cannot be read: {error.strerror}") from None
    except LayoutError as error:
        raise SettingError(f"the placement {path} is invalid: {error}") from None
    found = len(layout.nodes)
    copies = max(map(len, layout.shards))
    unexpected = sorted(set(layout.nodes).difference(node_names(found)))
    if unexpected:
        raise SettingError(
            f"the placement {path} names {unexpected[0]}: the launcher's nodes must be named server1 to server{found}"
        )
    for name, asked, given in (("nodes", nodes, found), ("replicas", replicas, copies)):
        if asked not in (None, given):
            raise SettingError(f"{name} is {asked}, but the placement {path} has {given}: omit {name}")
    return absolute, found, copies
