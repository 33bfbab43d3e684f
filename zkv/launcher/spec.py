"""The plan of a local cluster, which says what a launcher is to start, and the errors of launching.

A launcher in a process of its own gets its plan as one line of JSON.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from zkv.core.placement.layout import LayoutError, parse
from zkv.core.settings import ClusterSettings, NodeConfig, settings_of
from zkv.errors import SettingError
from zkv.runtime.manager.placement_file import read_layout
from zkv.web import check_installed

__all__ = ["MANAGER", "Autoscale", "ClusterSpec", "Remote", "NodeTraits", "node_names", "nodes_of_shard_map"]

MANAGER: Final = "manager"
"""The manager's name, beside `server1` … `serverN`."""


def node_names(nodes: int) -> list[str]:
    """`server1` … `serverN`."""
    return [f"server{number}" for number in range(1, nodes + 1)]


def web_flags(web: bool, allow_changes: bool, allow_faults: bool) -> list[str] | None:
    """`Plan.web`. To allow something is to want the page."""
    flags = ["--allow-changes"] * bool(allow_changes) + ["--allow-faults"] * bool(allow_faults)
    return flags if web or flags else None


class NodeTraits(NamedTuple):
    """What may differ from node to node. Where nothing is given the plan decides."""

    zone: str = ""
    weight: float | None = None
    memory_limit_bytes: int | None = None

    def flags(self) -> list[str]:
        """Those of `zkv-node`."""
        limit = [] if self.memory_limit_bytes is None else ["--memory-limit", str(self.memory_limit_bytes)]
        return ["--zone", self.zone, "--weight", str(self.weight), *limit]


class Remote(NamedTuple):
    """How a cluster runs on other machines (`zkv.remote`)."""

    on: str
    """`slurm`, `allocation`, or `ssh:` and the absolute path of a file of hosts."""
    python: str = ""
    state: str = ""
    """An etcd for the managers; "": the launcher keeps their state."""
    directory: str = ""
    """Where each machine keeps its data; "": in memory only."""
    options: Sequence[str] = ()
    """For `ssh`, or for the jobs of Slurm."""


@dataclass(frozen=True, slots=True)
class Autoscale:
    """The bounds within which nodes are added and drained. Raises SettingError where they make no sense."""

    low: int
    high: int
    hold_s: float = 10.0
    """How long the same advice has to last before it is followed."""
    cooldown_s: float = 30.0
    """How long nothing is changed after a change."""

    def __post_init__(self) -> None:
        if not 1 <= self.low <= self.high:
            raise SettingError(f"autoscale is {self.low}:{self.high}, it must be MIN:MAX with 1 <= MIN <= MAX")

    @classmethod
    def parse(cls, text: str, hold_s: float, cooldown_s: float) -> Autoscale:
        """From `MIN:MAX`. Raises SettingError."""
        low, _, high = text.partition(":")
        if not (low.isascii() and low.isdigit() and high.isascii() and high.isdigit()):
            raise SettingError(f"autoscale is {text!r}, it must be MIN:MAX, for example 3:7")
        return cls(int(low), int(high), hold_s, cooldown_s)


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """What to start. Raises SettingError where the settings contradict each other."""

    run_dir: str
    """Absolute path."""
    nodes: int
    replicas: int
    port: int = 0
    """The manager's port on the loopback interface; 0 takes any free one."""
    settings: dict[str, int | float | str] = field(default_factory=dict)
    """Other cluster settings by name, where they differ from their defaults: `lease_ms`, `shards`."""
    manager_restart: bool = True
    """Whether a manager that dies is started again."""
    zones: tuple[str, ...] = ()
    """Zones, given to the nodes in turn; a node that is added later gets the one with the fewest nodes."""
    weights: tuple[float, ...] = ()
    """Weights, given to the nodes in turn; 1 for all if there are none."""
    respawn: bool = False
    """Whether a node that dies is replaced by a new one under its name."""
    autoscale: Autoscale | None = None
    """Whether nodes are added and drained as the manager advises."""
    shard_map: str | None = None
    """Absolute path of the operator's placement (`zkv.core.placement.layout`); `nodes` and `replicas` must be what it
    says."""
    data_dir: str | None = None
    """Absolute path of the directory in which nodes and manager keep their data (`zkv.launcher.files.datadir`); None: they end
    with the cluster."""
    durability: str = "process"
    """That of all nodes, where there is a data directory."""
    secure: bool = False
    """Whether connections are encrypted, and need a secret."""
    secret: str = ""
    """Absolute path of its file; "": the launcher makes one."""
    remote: Remote | None = None
    """Then `data_dir` has only what the launcher itself keeps."""
    web: Sequence[str] | None = None
    """The flags of a `zkv-web` beside it; None: there is none."""
    fresh: bool = False
    """Whether to delete what is there, instead of going on with it."""
    restore: bool = False
    """Whether the data is a copy, which this cluster is to use as its own."""
    resumes: bool = False
    """Whether `nodes` comes from an earlier cluster, which may have grown or shrunk beyond `autoscale`."""
    bound_to_parent: bool = False
    """Whether the launcher ends, with all its processes, as soon as the process that started it has ended."""
    ephemeral: bool = False
    """Whether the run directory is removed if the cluster ends because its parent has ended."""
    start_timeout_s: float = 30.0
    """How long the start may take until every shard is served."""

    def __post_init__(self) -> None:
        if self.web is not None:
            check_installed()
        if not 0 <= self.port <= 65535:
            raise SettingError(f"port is {self.port}, it must be from 0 (any free one) to 65535")
        for name, path in (("run_dir", self.run_dir), ("shard_map", self.shard_map), ("data_dir", self.data_dir)):
            if path is not None and not Path(path).is_absolute():
                raise SettingError(f"{name} is {path}, it must be absolute")
        for weight in self.weights:
            NodeConfig(name="server1", weight=weight)  # raises SettingError for a bad weight
        NodeConfig(name="server1", durability=self.durability)
        if self.data_dir is None and self.durability == "disk":
            raise SettingError("durability is disk, which needs a directory for the data: give data_dir")
        if self.data_dir == self.run_dir:
            raise SettingError(f"data_dir and run_dir are both {self.run_dir}: name two directories")
        if self.restore and (self.fresh or self.data_dir is None):
            raise SettingError("restore needs the data of a copy: give data_dir, and neither fresh nor durability none")
        if not all(self.zones):
            raise SettingError("zones must not name an empty zone")
        try:
            self.cluster_settings()
        except TypeError:
            known = ", ".join(sorted(ClusterSettings.__slots__))
            unknown = ", ".join(sorted(set(self.settings) - set(ClusterSettings.__slots__)))
            raise SettingError(f"there is no cluster setting {unknown}; there are {known}") from None
        settings = self.cluster_settings()
        has_disks = self.remote.directory if self.remote else self.data_dir
        if settings.overflow == "disk" and (not has_disks or not settings.memory_limit_bytes):
            raise SettingError(
                "overflow is disk, which needs a directory for the data (data_dir, and durability not none) and a "
                "memory_limit beyond which values leave memory"
            )
        if self.autoscale is not None:
            if not isinstance(self.autoscale, Autoscale):
                raise SettingError(f"autoscale is {self.autoscale!r}, it must be a pair: (3, 7)")
            self._check_autoscale(self.autoscale)

    def _check_autoscale(self, bounds: Autoscale) -> None:
        if not self.resumes and not bounds.low <= self.nodes <= bounds.high:
            raise SettingError(f"nodes is {self.nodes}, and autoscale is {bounds.low}:{bounds.high}: start within it")
        if self.shard_map is not None:
            raise SettingError("autoscale is given, and shard_map is, too, which says what nodes there are: choose one")

    @property
    def secret_file(self) -> str:
        """The file with the cluster's secret; "": it has none."""
        return (self.secret or str(Path(self.data_dir or self.run_dir, "secret"))) if self.secure else ""

    def weight(self, index: int) -> float:
        """The weight of the node at `place`, counted from 0."""
        return self.weights[index % len(self.weights)] if self.weights else 1.0

    def cluster_settings(self) -> ClusterSettings:
        """The settings of the cluster, checked."""
        # Any: each value is checked against its type by ClusterSettings itself.
        rest: dict[str, Any] = dict(self.settings)
        return ClusterSettings(nodes=self.nodes, replicas=self.replicas, **rest)

    def manager_flags(self) -> list[str]:
        """The flags of `zkv-manager` that describe the cluster."""
        named = {"nodes": self.nodes, "replicas": self.replicas, **self.settings}
        flags = {setting.name: setting.flag for setting in settings_of(ClusterSettings)}
        placed = ["--shard-map", self.shard_map] if self.shard_map is not None else []
        return [part for name, value in named.items() for part in (flags[name], str(value))] + placed

    def to_json(self) -> str:
        """The plan as one line of JSON."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, line: str) -> ClusterSpec:
        """The inverse of `to_json`."""
        body = json.loads(line)
        if body["autoscale"] is not None:
            body["autoscale"] = Autoscale(**body["autoscale"])
        body["remote"] = body["remote"] and Remote(*body["remote"])
        return cls(**body | {name: tuple(body[name]) for name in ("zones", "weights")})


def nodes_of_shard_map(path: str, nodes: int | None, replicas: int | None) -> tuple[str, int, int]:
    """Read the operator's placement. Returns its absolute path, the number of nodes, and the number of copies.

    `nodes`, `replicas`: the numbers that the user gave as well, or None. Raises SettingError with the reason if the
    file cannot be read, is not valid, has other numbers, or names other nodes than `server1` … `serverN`.
    """
    absolute = str(Path(os.path.expanduser(path)).absolute())
    try:
        layout = parse(read_layout(absolute))
    except OSError as error:
        raise SettingError(f"the placement {path} cannot be read: {error.strerror}") from None
    except LayoutError as error:
        raise SettingError(f"the placement {path} is refused: {error}") from None
    found, copies = len(layout.nodes), max(map(len, layout.shards))
    unexpected = sorted(set(layout.nodes).difference(node_names(found)))
    if unexpected:
        raise SettingError(
            f"the placement {path} names {unexpected[0]}: a launcher's nodes are called server1 to server{found}"
        )
    for name, asked, given in (("nodes", nodes, found), ("replicas", replicas, copies)):
        if asked not in (None, given):
            raise SettingError(f"{name} is {asked}, but the placement {path} has {given}: leave it out")
    return absolute, found, copies
