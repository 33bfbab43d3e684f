"""Decides which launcher options a start inherits from the previous start on the same data.

An explicit option takes precedence. An option that is not given (None) keeps its previous value; if that is not
possible, a note tells the user.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Literal

from zkv.core.locations import GATEWAY_NAMESPACE
from zkv.core.settings import DEFAULT_MANAGER, split_endpoint
from zkv.errors import SettingError, ZkvError
from zkv.launcher.files.backup_schedule import BackupOptions, resume_backups
from zkv.launcher.fixed_ports import FixedPorts, port_flags
from zkv.launcher.spec import MANAGER, Autoscale, check_web_installed, nodes_of_shard_map
from zkv.runtime.files.atomic import write_atomically
from zkv.runtime.logs.options import DEFAULT_LOGS

DEFAULT_PORT: Final = split_endpoint(DEFAULT_MANAGER)[1]

_GATEWAY_SETTINGS: Final = ("gateway_namespace", "gateway_hold")
"""Options that turn the gateway on, and that are kept while it is off."""


@dataclass(frozen=True, slots=True)
class Options:
    """The options as the user gave them: None if not given, False if turned off."""

    nodes: int | None = None
    replicas: int | None = None
    port: int | None = None
    ports: FixedPorts = field(default_factory=dict)
    """The `zkv.launcher.fixed_ports` that were given. 0 or "" turns one off."""
    manager_restart: bool | None = None
    respawn: bool | None = None
    autoscale: Autoscale | Literal[False] | None = None
    autoscale_times: Mapping[str, float] | None = None
    """If set, `hold_s` and `cooldown_s` are separate options, which are inherited unless they are in this mapping."""
    shard_map: str | Literal[False] | None = None
    web: Sequence[str] | Literal[False] | None = None
    gateway: bool | None = None
    gateway_port: int | None = None
    gateway_namespace: str | None = None
    gateway_hold: str | None = None
    backup: BackupOptions = field(default_factory=BackupOptions)
    log_level: str | None = None
    log_format: str | None = None
    zones: Sequence[str] = ()
    weights: Sequence[float] = ()
    durability: str | None = None
    secure: bool | None = None
    secret: str | os.PathLike[str] | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The cluster settings that were given, by name."""
    fresh: bool = False
    restore: bool = False


@dataclass(slots=True)
class Resumed:
    """The result of `resume`."""

    nodes: int | None
    replicas: int | None
    fields: dict[str, Any] = field(default_factory=dict)
    """Fields for the `ClusterSpec`."""
    kept: list[str] = field(default_factory=list)
    """The flags that were inherited."""
    notes: list[str] = field(default_factory=list)
    """Messages about the options that could not be inherited."""


def resume(
    given: Options,
    previous: Mapping[str, Any] | None,
    data_dir: str | None,
    default_port: int,
    *,
    is_remote: bool = False,
) -> Resumed:
    """Combine the given options with those in `previous`, the result of `previous_cluster`. Raises SettingError."""
    last = dict(previous.get("options", {})) if previous else {}
    lacks_options = "options" not in previous if previous else False
    may_inherit_placement = given.shard_map is None and not given.autoscale
    if data_dir and lacks_options and may_inherit_placement:
        last["shard_map"] = _export_placement(Path(data_dir))
    result = Resumed(given.nodes, given.replicas, {"resumes": previous is not None})
    for name, default, flag in (("respawn", False, "--respawn"), ("manager_restart", True, "--no-manager-restart")):
        value = getattr(given, name)
        result.fields[name] = last.get(name, default) if value is None else value
        if value is None and result.fields[name] != default:
            result.kept.append(flag)
    for name, usual in (("log_level", DEFAULT_LOGS.level), ("log_format", DEFAULT_LOGS.format)):
        value = getattr(given, name)
        chosen = last.get(name, usual) if value is None else str(value).lower()
        if chosen != usual:
            result.fields[name] = chosen
            if value is None:
                result.kept.append(f"--{name.replace('_', '-')} {chosen}")
    is_copy = bool(previous and previous.get("is_copy"))
    result.fields |= {
        "port": _port(given, last.get("port"), default_port, result, is_copy=is_copy, is_remote=is_remote),
        # A copy of a remote cluster replaces the original, behind the same firewall.
        "ports": _fixed_ports(given, last.get("ports", {}), result, is_copy=is_copy and not is_remote),
        "shard_map": _shard_map(given, last.get("shard_map"), previous["nodes"] if previous else 0, data_dir, result),
        "autoscale": _autoscale(given, last.get("autoscale"), result),
        "web": _web(given, last.get("web"), result),
        **_gateway(given, last, result, is_copy=is_copy),
    }
    for name in _GATEWAY_SETTINGS:
        result.fields[name] = _gateway_setting(name, given, last, result)
    _note_changed_namespace(given, last, result)
    result.fields["backup"], kept, notes = resume_backups(given.backup, last.get("backup"), is_copy=is_copy)
    result.kept += kept
    result.notes += notes
    return result


def _port(given: Options, last: int | None, default: int, result: Resumed, *, is_copy: bool, is_remote: bool) -> int:
    if given.port is not None:
        return given.port
    usual = default if is_remote else DEFAULT_PORT  # the defaults of LocalCluster and of zkv launch
    if not last or last == usual:
        return default
    if is_copy:
        result.notes.append(f"--port {last} is not kept, because clients of the original cluster use that port")
        return default
    result.kept.append(f"--port {last}")
    return last


def _fixed_ports(given: Options, last: FixedPorts, result: Resumed, *, is_copy: bool) -> FixedPorts:
    ports = dict(given.ports)
    for name in sorted(last.keys() - ports.keys()):
        flag = " ".join(port_flags(last, name))
        if is_copy:
            result.notes.append(f"{flag} is not kept, because the original cluster listens there")
        else:
            result.kept.append(flag)
            ports[name] = last[name]
    return {name: port for name, port in ports.items() if port}


def _shard_map(given: Options, last: str | None, members: int, data_dir: str | None, result: Resumed) -> str | None:
    if given.shard_map:
        path, result.nodes, result.replicas = nodes_of_shard_map(given.shard_map, given.nodes, given.replicas)
        result.nodes = given.nodes or max(result.nodes, members)
        return path
    if given.shard_map is False or last is None:
        return None
    if given.autoscale:
        result.notes.append(f"--shard-map {last} is not kept, because --autoscale was given")
        return None
    result.kept.append(f"--shard-map {last}")
    try:
        _, nodes, replicas = nodes_of_shard_map(last, None, None)
    except SettingError as error:  # the manager has the last accepted placement in its state
        if not Path(data_dir or "", MANAGER, "manager.sqlite").exists():
            raise SettingError(
                f"{error}, and the manager's state has no copy of it: restore the file, or use --no-shard-map"
            ) from None
        result.notes.append(f"{error}; the last accepted placement stays in effect (--no-shard-map removes it)")
        return last
    if given.replicas not in (None, replicas):
        raise SettingError(
            f"replicas is {given.replicas}, but the placement {last} of the last start has {replicas}: "
            "omit replicas, or add --no-shard-map"
        )
    result.nodes = given.nodes or max(nodes, members)
    result.replicas = replicas
    return last


def _autoscale(given: Options, last: Autoscale | None, result: Resumed) -> Autoscale | None:
    bounds = given.autoscale
    if bounds is None and last is not None:
        flag = f"--autoscale {last.low}:{last.high}"
        if given.shard_map:
            result.notes.append(f"{flag} is not kept, because --shard-map was given")
        else:
            result.kept.append(flag)
            bounds = last
    if not isinstance(bounds, Autoscale):
        return bounds or None  # ClusterSpec rejects a value of another type
    if given.autoscale_times is None:
        return bounds
    times: dict[str, Any] = {"hold_s": last.hold_s, "cooldown_s": last.cooldown_s} if last else {}
    times.update(given.autoscale_times)
    return replace(bounds, **times)


def _web(given: Options, last: Sequence[str] | None, result: Resumed) -> Sequence[str] | None:
    if given.web is not None or last is None:
        return None if given.web is False else given.web
    try:
        check_web_installed()
    except ZkvError as error:
        result.notes.append(f"--web is not kept: {error}")
        return None
    result.kept += ["--web", *last]
    return last


def _gateway(given: Options, last: Mapping[str, Any], result: Resumed, *, is_copy: bool) -> dict[str, Any]:
    if given.gateway_port is not None:
        return {"gateway": True, "gateway_port": given.gateway_port}
    is_implied = any(getattr(given, name) is not None for name in _GATEWAY_SETTINGS)
    wanted = given.gateway
    if wanted is None and is_implied:
        wanted = True
    is_on = last.get("gateway", False) if wanted is None else wanted
    port = last.get("gateway_port")
    if not is_on:
        return {}
    if is_copy and port:
        result.notes.append(f"--gateway-port {port} is not kept, because clients of the original cluster use that port")
        port = 0
    elif port is not None:
        result.kept.append(f"--gateway-port {port}")
    elif wanted is None:
        result.kept.append("--gateway")
    return {"gateway": is_on, "gateway_port": port}


def _gateway_setting(name: str, given: Options, last: Mapping[str, Any], result: Resumed) -> str | None:
    value: str | None = getattr(given, name)
    if value is None:
        value = last.get(name)
        if value is not None and result.fields.get("gateway"):
            result.kept.append(f"--{name.replace('_', '-')} {shlex.quote(value)}")
    elif given.gateway is False:
        raise SettingError(f"{name} was given, but the gateway was turned off: omit one of the two options")
    return value


def _note_changed_namespace(given: Options, last: Mapping[str, Any], result: Resumed) -> None:
    served = last.get("gateway_namespace") or None
    if served is None and last.get("gateway"):
        served = GATEWAY_NAMESPACE
    if given.gateway_namespace is not None and served not in (None, given.gateway_namespace):
        result.notes.append(
            f"the gateway now serves the namespace {given.gateway_namespace!r}; the keys that it stored earlier stay "
            f"in {served!r}, unless you move them with `zkv admin dump` and `zkv admin load --into`"
        )


def _export_placement(data_dir: Path) -> str | None:
    """Write the placement in the manager's state to a file, and return its path; None if there is no placement.

    This is for data whose `plan.json` is lost, or does not record the launcher's options.
    """
    from zkv.core.manager.state.pages import DamagedState, StatePages
    from zkv.runtime.manager.stores.sqlite import FILE_NAME, Sqlite

    if (data_dir / MANAGER / FILE_NAME).exists():
        with suppress(ZkvError, DamagedState, OSError), closing(Sqlite(data_dir / MANAGER)) as state:
            stored = StatePages(state.read()[1]).stored
            if stored is not None and stored.layout:
                return str(_write_placement(data_dir, stored.layout))
    return None


def _write_placement(data_dir: Path, layout: str) -> Path:
    """Write a placement, and return its file. A file with other content is kept, because a user may have edited it."""
    file = data_dir / "shard-map.json"
    number = 1
    while file.exists() and file.read_bytes() != layout.encode():
        number += 1
        file = data_dir / f"shard-map-{number}.json"
    write_atomically(file, layout)
    return file
