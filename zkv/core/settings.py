"""Every setting of zkv, defined once.

A setting is one field of one of the three dataclasses below. From its metadata (help, unit, bounds) follow the flags of
the command lines, the names of environment variables, the checks of the constructors, and the tables of
`docs/SETTINGS.md` (`python -m zkv.core.settings` prints that file). So these four always agree, and a new setting is
one line here.

An object of these classes is always valid: its constructor checks each bound and each relation between settings.
Otherwise it raises `SettingError`, with both names, both values and the relation in the message.

The manager stores the `ClusterSettings` and hands them to each node that joins. All members must agree on them, for
example on the length of leases.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import MISSING, dataclass, field, fields, replace
from functools import lru_cache
from typing import Any, Final, NamedTuple

from zkv.core import limits
from zkv.core.locations import parse_location
from zkv.core.units import exact_size
from zkv.errors import SettingError

__all__ = [
    "BOOT_ID_LOW",
    "DEFAULT_MANAGER",
    "ClusterSettings",
    "ManagerConfig",
    "NodeConfig",
    "Setting",
    "SettingError",
    "check_connectable",
    "check_managers",
    "managers_in",
    "is_loopback",
    "join_endpoint",
    "settings_of",
    "split_endpoint",
    "to_markdown",
]

DEFAULT_MANAGER: Final = "tcp://127.0.0.1:5550"
MAX_KEY_BYTES: Final = 64 * 2**10
MAX_VALUE_BYTES: Final = 64 * 2**20
"""The highest `key_limit_bytes` and `value_limit_bytes` that a cluster may have. Nodes that copy values of twice this
length are busy for so long that they lose their leases."""
BOOT_ID_LOW: Final = 2**32
BOOT_ID_HIGH: Final = 2**63 - 1

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
WILDCARDS: Final = frozenset({"*", "0.0.0.0", "::"})
# The annotation of a field, as it is written below -> the type that parses it.
_KINDS: Final[dict[str, type]] = {
    "int": int,
    "int | None": int,
    "float": float,
    "str": str,
    "str | None": str,
    "bool": bool,
}


class Setting(NamedTuple):
    """What is known about one setting; see `settings_of`."""

    name: str
    """The field's name, and with dashes the flag's: `lease_ms`, `--lease-ms`."""
    kind: type
    """int, float, str or bool."""
    default: Any
    """`...` where a value must be given."""
    optional: bool
    """Whether None is a value."""
    help: str
    unit: str
    low: float | None
    high: float | None
    env: str | None
    """The environment variable. None for what identifies one process, since child processes would inherit it."""
    choices: tuple[str, ...]
    """The values that a string may have; empty if it may have any."""
    flag: str
    """The flag on command lines."""

    def check(self, value: object) -> None:
        """Raise SettingError unless `value` has the right type and lies within the bounds."""
        if value is None and self.optional:
            return
        # bool is an int to isinstance(), yet `--shards true` would be a mistake.
        if type(value) is not self.kind and not (self.kind is float and type(value) is int):
            raise SettingError(f"{self.name} must be {_TYPE_NAMES[self.kind]}, not {value!r}")
        if self.choices and value not in self.choices:
            raise SettingError(f"{self.name} is {value!r}, it must be one of {', '.join(self.choices)}")
        if isinstance(value, int | float) and self.kind is not bool:
            if not math.isfinite(value):
                raise SettingError(f"{self.name} must be a finite number, not {value}")
            if self.low is not None and value < self.low:
                raise SettingError(
                    f"{self.name} is {value}, it must be at least {_format_number(self.low)} {self.unit}".rstrip()
                )
            if self.high is not None and value > self.high:
                raise SettingError(
                    f"{self.name} is {value}, it must be at most {_format_number(self.high)} {self.unit}".rstrip()
                )


_TYPE_NAMES: Final[dict[type, str]] = {int: "an integer", float: "a number", str: "a string", bool: "true or false"}


def _format_number(value: float) -> str:
    return str(int(value)) if value == int(value) else str(value)


def _setting(
    help: str,
    default: Any = MISSING,
    *,
    unit: str = "",
    low: float | None = None,
    high: float | None = None,
    env: str | None = "",
    choices: tuple[str, ...] = (),
    flag: str = "",
) -> Any:
    """A dataclass field with its metadata. `env`: "" for ZKV_ and the field's name, None for no variable; `flag`: ""
    for the field's name."""
    metadata = {"help": help, "unit": unit, "low": low, "high": high, "env": env, "choices": choices, "flag": flag}
    return field(default=default, metadata=metadata)


def settings_of(cls: type) -> Iterator[Setting]:
    """The settings that the dataclass `cls` defines, in order; fields without metadata are skipped."""
    for entry in fields(cls):
        meta = entry.metadata
        if "help" not in meta:
            continue
        kind = str(entry.type)
        yield Setting(
            name=entry.name,
            kind=_KINDS[kind],
            default=... if entry.default is MISSING else entry.default,
            optional=kind.endswith("None"),
            help=meta["help"],
            unit=meta["unit"],
            low=meta["low"],
            high=meta["high"],
            env="ZKV_" + entry.name.upper() if meta["env"] == "" else meta["env"],
            choices=meta["choices"],
            flag=meta["flag"] or "--" + entry.name.replace("_", "-"),
        )


def split_endpoint(endpoint: str, name: str = "the endpoint") -> tuple[str, int]:
    """`tcp://HOST:PORT` -> (host, port); port 0 means any free one. Raises SettingError, which calls the endpoint
    `name`."""
    scheme, _, rest = endpoint.partition("://")
    host, _, port = rest.rpartition(":")
    if scheme != "tcp" or not host or not (port.isascii() and port.isdigit()) or int(port) > 65535:
        raise SettingError(f"{name} is {endpoint!r}, it must be tcp://HOST:PORT, for example {DEFAULT_MANAGER}")
    return host.removeprefix("[").removesuffix("]"), int(port)


def join_endpoint(host: str, port: int) -> str:
    """The inverse of `split_endpoint`."""
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


@lru_cache(maxsize=8192)  # each JOIN asks this of all members
def is_loopback(endpoint: str) -> bool:
    """Whether `endpoint` is a loopback address, to which no other machine can connect."""
    return re.fullmatch(r"tcp://(127(\.\d+){3}|localhost|\[::1\]):\d+", endpoint) is not None


class _Constraint(NamedTuple):
    """A relation that must hold between settings: `text` over their names, why, and the test."""

    text: str
    names: tuple[str, ...]
    reason: str
    holds: Callable[[ClusterSettings], bool]


_CONSTRAINTS: Final = (
    _Constraint(
        "replicas <= nodes",
        ("replicas", "nodes"),
        "two copies on one node would die together",
        lambda s: s.replicas <= s.nodes,
    ),
    _Constraint(
        "min_in_sync <= replicas",
        ("min_in_sync", "replicas"),
        "no write could ever be taken",
        lambda s: s.min_in_sync <= s.replicas,
    ),
    _Constraint(
        "scatter_width >= replicas - 1",
        ("scatter_width", "replicas"),
        "a primary needs that many peers for one shard alone",
        lambda s: s.scatter_width >= s.replicas - 1,
    ),
    _Constraint(
        "2 * heartbeat_ms < suspect_ms",
        ("heartbeat_ms", "suspect_ms"),
        "one lost heartbeat must not make a suspect",
        lambda s: 2 * s.heartbeat_ms < s.suspect_ms,
    ),
    _Constraint(
        "suspect_ms < dead_ms",
        ("suspect_ms", "dead_ms"),
        "a node is suspected before it is given up",
        lambda s: s.suspect_ms < s.dead_ms,
    ),
    _Constraint(
        "lease_ms >= 3 * heartbeat_ms",
        ("lease_ms", "heartbeat_ms"),
        "a lease must outlive two lost renewals, which go out at the heartbeat's pace",
        lambda s: s.lease_ms >= 3 * s.heartbeat_ms,
    ),
    _Constraint(
        "suspect_ms > heartbeat_ms + round_trip_ms",
        ("suspect_ms", "heartbeat_ms", "round_trip_ms"),
        "what the way to a member and back takes is no silence",
        lambda s: s.suspect_ms > s.heartbeat_ms + s.round_trip_ms,
    ),
    _Constraint(
        "dead_ms >= 5 * round_trip_ms",
        ("dead_ms", "round_trip_ms"),
        "a connection that broke takes four round trips until there is an answer again",
        lambda s: s.dead_ms >= 5 * s.round_trip_ms,
    ),
    _Constraint(
        "lease_ms >= 2 * round_trip_ms",
        ("lease_ms", "round_trip_ms"),
        "a lease counts from its request: it must not be used up when it comes, nor end with one that is lost",
        lambda s: s.lease_ms >= 2 * s.round_trip_ms,
    ),
    _Constraint(
        "lease_ms * (1 + drift_margin) <= dead_ms",
        ("lease_ms", "drift_margin", "dead_ms"),
        "by the time a silent node is given up its lease should have run out",
        # The margin is for rounding: in floats 600 * (1 + 0.1) is 660.0000000000001, and 660 is allowed.
        lambda s: s.lease_ms * (1 + s.drift_margin) <= s.dead_ms + 1e-6,
    ),
    _Constraint(
        "session_ttl_ms > 2 * timeout_limit_ms * (1 + drift_margin)",
        ("session_ttl_ms", "timeout_limit_ms", "drift_margin"),
        "a write must be remembered for longer than any client retries it",
        lambda s: s.session_ttl_ms > 2 * s.timeout_limit_ms * (1 + s.drift_margin),
    ),
)


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """Settings that all members of a cluster share. They are set at its creation and kept by the manager."""

    nodes: int = _setting("Nodes that join before the cluster forms.", 5, low=1, high=4096)
    replicas: int = _setting("Copies of each shard, its primary included.", 3, low=1, high=16)
    shards: int = _setting("Number of shards that the keys are hashed onto. Fixed for ever.", 1024, low=1, high=65536)
    scatter_width: int = _setting(
        "Number of distinct peers that a primary replicates to. More of them share the work after a death; "
        "fewer make fuller replication batches.",
        4,
        low=0,
        high=4096,
    )
    heartbeat_ms: int = _setting(
        "Interval of heartbeats and lease renewals; while nobody uses the cluster there are fewer.",
        100,
        unit="ms",
        low=5,
        high=60_000,
    )
    round_trip_ms: int = _setting(
        "Longest round trip between two members, the manager included; 0: too short to matter. The other times are "
        "checked against it.",
        0,
        unit="ms",
        low=0,
        high=60_000,
    )
    suspect_ms: int = _setting("Silence after which a node is suspected.", 400, unit="ms", low=11, high=600_000)
    dead_ms: int = _setting("Silence after which a node is taken for dead.", 800, unit="ms", low=12, high=600_000)
    lease_ms: int = _setting(
        "How long a primary may serve on one grant of its backups.", 600, unit="ms", low=15, high=600_000
    )
    drift_margin: float = _setting(
        "By how much the rates of two clocks may differ, as a fraction: 0.1 is ten per cent.", 0.1, low=0.0, high=1.0
    )
    session_ttl_ms: int = _setting(
        "How long replicas remember a client's writes in order to recognise a retry.",
        300_000,
        unit="ms",
        low=1000,
        high=86_400_000,
    )
    tombstone_ms: int = _setting(
        "How long the version of a deleted key is remembered at least.", 60_000, unit="ms", low=0, high=86_400_000
    )
    timeout_limit_ms: int = _setting(
        "Longest deadline that a request may carry.", 120_000, unit="ms", low=100, high=3_600_000
    )
    key_limit_bytes: int = _setting("Longest key, encoded as UTF-8.", 4096, unit="bytes", low=16, high=MAX_KEY_BYTES)
    value_limit_bytes: int = _setting(
        "Largest value, as encoded for the wire.", 16 * 2**20, unit="bytes", low=1024, high=MAX_VALUE_BYTES
    )

    ack: str = _setting(
        "When a write is acknowledged: by all in-sync copies, or by its primary alone, whose crash may then lose it. "
        "Each request may say otherwise.",
        "all",
        choices=("all", "primary"),
    )
    min_in_sync: int = _setting(
        "In-sync copies that a shard must have for its writes to be taken and acknowledged.", 1, low=1, high=16
    )
    fill_bytes_per_s: int = _setting(
        "Most that a node sends to fill others with copies; a part of it while clients keep the node busy.",
        64 * 2**20,
        unit="bytes",
        low=64 * 1024,
        high=2**40,
    )
    on_loss: str = _setting(
        "What becomes of a shard whose every copy is proven dead: keep it, unavailable, or reset it, empty.",
        "keep",
        choices=("keep", "reset"),
    )
    loss_grace_s: float = _setting(
        "How long a lost shard is unavailable before it is reset.",
        10.0,
        unit="s",
        low=0,
        high=86_400,
        flag="--loss-grace",
    )
    memory_limit_bytes: int = _setting(
        "What the entries of each node may take in memory; 0: no limit. A node may have a limit of its own.",
        0,
        unit="bytes",
        low=0,
        high=2**50,
        env="ZKV_MEMORY_LIMIT",
        flag="--memory-limit",
    )
    eviction: str = _setting(
        "What a node at its limit does: refuse the write, or make room by removing what was not used for longest, or "
        "what expires soonest.",
        "none",
        choices=("none", "lru", "ttl"),
    )
    overflow: str = _setting(
        "What becomes of values beyond the memory limit: nothing, or those not used for longest are on the disk only, "
        "where nodes have one. Keys, and values of up to 256 bytes, always stay in memory.",
        "none",
        choices=("none", "disk"),
    )
    history_bytes: int = _setting(
        "What each node remembers of the last writes, so that watches can go on after a failure.",
        16 * 2**20,
        unit="bytes",
        low=1,
        high=2**40,
        flag="--watch-history",
    )

    def __post_init__(self) -> None:
        self.check()

    def check(self) -> None:
        """Raise SettingError if a bound or a relation does not hold."""
        _check_bounds(self)
        for constraint in _CONSTRAINTS:
            if not constraint.holds(self):
                values = ", ".join(f"{name} is {_format_number(getattr(self, name))}" for name in constraint.names)
                raise SettingError(f"{values}, but {constraint.text} must hold: {constraint.reason}")

    def amended(self, others: ClusterSettings) -> ClusterSettings:
        """These settings, with those of `others` that may change. Raises SettingError."""
        return replace(self, **{name: getattr(others, name) for name in CHANGEABLE})

    def to_wire(self) -> dict[str, int | float | str]:
        """Plain values by name, for MessagePack, JSON and the manager's database."""
        return {entry.name: getattr(self, entry.name) for entry in settings_of(ClusterSettings)}

    @classmethod
    def from_wire(cls, wire: Mapping[str, Any]) -> ClusterSettings:
        """The inverse. Unknown names are ignored (a newer manager may know more), missing ones take their default."""
        if not isinstance(wire, Mapping):
            raise SettingError(f"settings must be a map, not {type(wire).__name__}")
        return cls(**{entry.name: wire[entry.name] for entry in settings_of(cls) if entry.name in wire})


CHANGEABLE: Final = frozenset(
    ("replicas", "on_loss", "loss_grace_s", "memory_limit_bytes", "eviction", "overflow", "fill_bytes_per_s")
)
"""Settings that a cluster may get anew when its manager starts: members with different ones do no harm."""


SECRET_ENV: Final = "ZKV_SECRET_FILE"
_SECRET: Final = (
    "File with the cluster's secret, as `zkv-admin secret new` makes it: all connections are encrypted, and need it."
)
_INSECURE: Final = (
    "Listen on other addresses than loopback without a secret. Whoever reaches them can read and delete everything."
)


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """Settings of one storage node, given at its start."""

    name: str = _setting("The node's name, unique in the cluster: server1.", env="ZKV_NODE_NAME")
    manager: str = _setting(
        "Endpoint of the manager; several with commas. `zkv-node` looks for it as all commands do: see README.md.",
        DEFAULT_MANAGER,
    )
    bind: str | None = _setting(
        "Endpoint to listen on; port 0 takes any free one. If not given: the address by which this machine reaches its "
        "manager, since others can reach it there.",
        None,
        env="ZKV_NODE_BIND",
    )
    advertise: str | None = _setting(
        "Endpoint that clients and peers connect to, where it differs from the one bound: behind a forwarder, or where "
        "they know this machine by another address.",
        None,
        env="ZKV_NODE_ADVERTISE",
    )
    zone: str = _setting(
        "What fails together with this node: a rack, a building. Copies are spread over zones; nodes without one count "
        "as one zone. If not given, under Slurm: the leaf switch.",
        "",
        env="ZKV_NODE_ZONE",
    )
    host: str | None = _setting(
        "The machine that this node runs on. No two copies of a shard are on one while there are enough. If not given: "
        "the name that Slurm has for it, else its hostname.",
        None,
        env="ZKV_NODE_HOST",
    )
    weight: float = _setting(
        "Share of the shards, relative to the other nodes.", 1.0, low=0.01, high=1000, env="ZKV_NODE_WEIGHT"
    )
    memory_limit_bytes: int | None = _setting(
        "What this node's entries may take in memory; 0: no limit; if not given, what the cluster's settings say.",
        None,
        unit="bytes",
        low=0,
        high=2**50,
        env="ZKV_NODE_MEMORY_LIMIT",
        flag="--memory-limit",
    )
    data_dir: str | None = _setting(
        "Directory in which this node keeps its data, so that its next start has them; if not given, they end with the "
        "process.",
        None,
        env="ZKV_NODE_DATA_DIR",
    )
    durability: str = _setting(
        "What a write has survived when it is acknowledged, where there is a data directory. process: the death of all "
        "processes, and a second later a power cut; disk: a power cut of all machines at once.",
        "process",
        choices=("process", "disk"),
        env="ZKV_NODE_DURABILITY",
    )
    secret: str | None = _setting(_SECRET, None, env=SECRET_ENV)
    insecure: bool = _setting(_INSECURE, False)
    ready_fd: int | None = _setting(
        "Inherited pipe; one line with the endpoint is written to it once the node listens.", None, low=0, env=None
    )

    def __post_init__(self) -> None:
        # A node serves all namespaces and has no call timeout, so it takes only the managers and the secret of a URL.
        location = parse_location(self.manager)
        object.__setattr__(self, "manager", location.managers or self.manager)
        if self.secret is None and location.secret:
            object.__setattr__(self, "secret", location.secret)
        self.check()

    def check(self) -> None:
        """Raise SettingError if a setting is out of its bounds or malformed."""
        _check_bounds(self)
        if not _NAME.fullmatch(self.name):
            raise SettingError(
                f"name is {self.name!r}, it must be 1 to 64 letters, digits, dots, dashes and underscores"
            )
        for what, word in (("zone", self.zone), ("host", self.host or "")):
            if not word.isprintable() or len(word.split()) > 1 or word != word.strip():
                raise SettingError(f"{what} is {word!r}, it must be one word")
        check_managers(self.manager)
        if self.bind is not None:
            split_endpoint(self.bind, "bind")
        if self.advertise is not None:
            check_connectable("advertise", self.advertise)


@dataclass(frozen=True, slots=True)
class ManagerConfig:
    """Settings of the manager, given at its start. `cluster` is used only if the state holds no cluster yet."""

    bind: str = _setting("Endpoint to listen on; port 0 takes any free one.", DEFAULT_MANAGER, env="ZKV_MANAGER_BIND")
    advertise: str | None = _setting(
        "Endpoint at which others find this one of several managers. If not given: the one bound, or for 0.0.0.0 "
        "this machine's name.",
        None,
        env="ZKV_MANAGER_ADVERTISE",
    )
    state: str | None = _setting(
        "Where the state is kept: sqlite:DIRECTORY for one manager; etcd://HOST:PORT,HOST:PORT/NAME (with TLS "
        "etcds://) for several, of which one leads.",
        None,
        env="ZKV_MANAGER_STATE",
    )
    state_dir: str | None = _setting(
        "Directory of the manager's durable state: short for sqlite:DIRECTORY.", None, env="ZKV_MANAGER_STATE_DIR"
    )
    in_memory: bool = _setting(
        "Keep the state in memory instead: the next manager has to learn it from the nodes.",
        False,
        env="ZKV_MANAGER_IN_MEMORY",
    )
    founding: bool = _setting(
        "Where the state holds no cluster this is a new one, also if nodes with the data of another one speak here. "
        "Without it their cluster is taken over: its state was lost.",
        False,
        env=None,
    )
    amend: bool = _setting(
        "Where the state holds a cluster, change its settings to those given here, as far as they may change: "
        + ", ".join(sorted(CHANGEABLE))
        + ".",
        False,
        env=None,
    )
    shard_map: str | None = _setting(
        "JSON file that says which nodes hold which shard, watched while the manager runs; without it the manager "
        "places the shards itself.",
        None,
    )
    listen_fd: int | None = _setting(
        "Inherited socket that listens at the endpoint already, and goes on while the manager is started again.",
        None,
        low=0,
        env=None,
    )
    secret: str | None = _setting(_SECRET, None, env=SECRET_ENV)
    insecure: bool = _setting(_INSECURE, False)
    ready_fd: int | None = _setting(
        "Inherited pipe; one line with the endpoint is written to it once the manager listens.", None, low=0, env=None
    )
    cluster: ClusterSettings = field(default_factory=ClusterSettings)

    def __post_init__(self) -> None:
        self.check()

    def check(self) -> None:
        """Raise SettingError if a setting is out of its bounds or malformed."""
        _check_bounds(self)
        split_endpoint(self.bind, "bind")
        if self.in_memory and self.state_dir is not None:
            raise SettingError(f"state_dir is {self.state_dir} and in_memory is true: give one of the two")
        if self.state is not None and (self.in_memory or self.state_dir is not None):
            raise SettingError("state is given, and so is state_dir or in_memory: give one of them")
        if not (self.in_memory or self.state_dir or self.state):
            raise SettingError("neither state_dir nor in_memory is given: say where the manager keeps its state")
        if self.advertise is not None:
            check_connectable("advertise", self.advertise)


def _check_bounds(config: ClusterSettings | NodeConfig | ManagerConfig) -> None:
    for entry in settings_of(type(config)):
        entry.check(getattr(config, entry.name))


def check_connectable(name: str, endpoint: str) -> None:
    """Raise SettingError unless `endpoint`, the setting `name`, is one that can be connected to."""
    host, port = split_endpoint(endpoint, name)
    if port == 0 or host in WILDCARDS:
        raise SettingError(f"{name} is {endpoint}, which cannot be connected to: name a host and a port")


def managers_in(text: str) -> list[str]:
    """`tcp://A:1,tcp://B:2` or `tcp://A:1,B:2` -> their endpoints, unchecked."""
    first, *others = map(str.strip, text.split(","))
    return list(dict.fromkeys([first, *(one if "://" in one else f"tcp://{one}" for one in others)]))


def check_managers(text: str) -> None:
    """Raise SettingError unless this names one manager or several."""
    for endpoint in managers_in(text):
        check_connectable("manager", endpoint)


def to_markdown() -> str:
    """The text of docs/SETTINGS.md."""
    lines = [
        "# Settings",
        "",
        "<!-- Made by `python -m zkv.core.settings > docs/SETTINGS.md`; a test keeps it true. -->",
        "",
        "Each setting is a flag and an environment variable; the flag wins. All are checked at start, each",
        "against its bounds and against the others. Sizes are plain numbers of bytes, or have a unit: `512MiB`, `2GB`.",
    ]
    for title, cls, introduction in (
        (
            "The cluster",
            ClusterSettings,
            "Flags of `zkv-manager`, which keeps them and hands them to each node that joins.",
        ),
        ("The manager", ManagerConfig, "Flags of `zkv-manager`."),
        ("A node", NodeConfig, "Flags of `zkv-node`."),
    ):
        lines += ["", f"## {title}", "", introduction, ""]
        lines += ["| flag | environment | default | bounds | what it is |", "|---|---|---|---|---|"]
        for entry in settings_of(cls):
            bounds = ""
            if entry.choices:
                bounds = ", ".join(f"`{choice}`" for choice in entry.choices)
            elif entry.low is not None and entry.kind is not bool:
                show = _format_size if entry.unit == "bytes" else _format_number
                bounds = f"{show(entry.low)} …" + (f" {show(entry.high)}" if entry.high is not None else "")
            default = "required" if entry.default is ... else _format_default(entry)
            unit = f" {entry.unit}" if entry.unit not in ("", "bytes") else ""
            env = f"`{entry.env}`" if entry.env else ""
            lines.append(f"| `{entry.flag}` | {env} | {default}{unit} | {bounds} | {entry.help} |")
    lines += ["", "## What must hold between them", "", "| relation | why |", "|---|---|"]
    lines += [f"| `{constraint.text}` | {constraint.reason} |" for constraint in _CONSTRAINTS]
    lines += [
        "",
        "## What a peer may cost",
        "",
        "Not to be set. Each bound holds for one connection, whoever it is, but where it says otherwise. What is",
        "dropped is asked for again, by whoever still wants it. PROTOCOL.md has the limits of single requests.",
        "",
        "| what | most | beyond it |",
        "|---|---|---|",
    ]
    for limit in limits.TABLE:
        maximum = (
            _format_size(limit.maximum)
            if limit.unit == "bytes"
            else f"{_format_number(limit.maximum)} {limit.unit}".strip()
        )
        lines.append(f"| {limit.description} | {maximum} | {limit.when_exceeded} |")
    return "\n".join(lines) + "\n"


def _format_default(entry: Setting) -> str:
    default = entry.default
    if default is None or default == "" or default is False:
        return ""
    if entry.unit == "bytes":
        return _format_size(default)
    return f"`{default}`" if isinstance(default, str) else str(default)


def _format_size(value: float) -> str:
    return exact_size(int(value))


if __name__ == "__main__":
    print(to_markdown(), end="")
