"""Manages the data directory, from which a stopped cluster resumes at its next start.

    lock          locked (flock) by the launcher that uses the directory
    plan.json     the cluster's nodes and the stored part of its spec
    secret        the cluster's secret, if the launcher generated it
    manager/      the manager's state
    server1/ …    the data of each node

Some cluster settings can never change, so a start with different values is refused.
"""

from __future__ import annotations

import errno
import json
import os
import shlex
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, Final

from zkv.core.backups import BackupSchedule
from zkv.core.placement.initial import natural_order
from zkv.core.settings import CHANGEABLE, MIN_MEMORY_BYTES, ClusterSettings
from zkv.errors import LaunchError, SettingError, UsageError
from zkv.launcher.files.data_check import check_data, dangling_link, node_directories
from zkv.launcher.files.dir_lock import DirectoryLock
from zkv.launcher.files.disk_writer import Content
from zkv.launcher.files.links import check_not_shared
from zkv.launcher.files.privacy import DATA_ENTRIES, make_private
from zkv.launcher.files.spec_recovery import rebuild_spec_fields, traits_of
from zkv.launcher.spec import MANAGER, Autoscale, ClusterSpec, NodeTraits
from zkv.migrations.launchers import current_options
from zkv.migrations.plans import convert_plan, current_plan, without_stray_nodes
from zkv.runtime.files.format_version import check_version
from zkv.runtime.files.origin import is_copied, origin_of
from zkv.runtime.files.ownership import advice_on_access, check_owner
from zkv.runtime.files.reserve import release_kept_space
from zkv.runtime.wal.node_directory import adopt_copy, has_segments, is_copy
from zkv.text.render import counted

SPEC_VERSION: Final = 2
"""Version 3 is the marker of `switch`."""
SPEC_FILE: Final = "plan.json"
LOCATIONS_FILE: Final = "places.json"
"""Says where the nodes' data is, if it is on other machines (`zkv.launcher.remote.data_locations`)."""
SECURE_MARKER: Final = ".zkv-closed"
"""A second record that the cluster has a secret, so that losing `SPEC_FILE` cannot turn encryption off."""


STORED_FIELDS: Final = ("replicas", "settings", "durability", "zones", "weights", "secure", "secret")
"""The fields of the spec that every plan has."""
_INHERITED: Final = ("nodes", "replicas", "settings", "zones", "weights")
"""The fields that keep their values unless the next start sets them. See also `zkv.launcher.files.security`."""
_OPTIONS: Final = ("port", "manager_restart", "respawn", "autoscale", "shard_map", "web")
"""Further stored fields, which the next start inherits by the rules of `zkv.launcher.files.resume`."""
_GATEWAY_OPTIONS: Final = ("gateway", "gateway_port")
"""Options that are stored only if there is a gateway."""
_SPARSE_OPTIONS: Final = ("gateway_namespace", "gateway_hold", "backup", "log_level", "log_format", "ports", "bind")
"""Options that are stored only if they are set."""


def _read_spec_file(data_dir: Path) -> dict[str, Any]:
    """Return the content of `SPEC_FILE`, or {} if it is unreadable. Raises SettingError for a newer version."""
    try:
        stored = json.loads((data_dir / SPEC_FILE).read_bytes())
    except (OSError, ValueError):
        return {}
    if not isinstance(stored, dict):
        return {}
    check_version(stored, SPEC_VERSION, data_dir / SPEC_FILE)
    return current_plan(stored, partial(_nodes_with_data, data_dir))


def _nodes_with_data(data_dir: Path) -> list[Path]:
    return without_stray_nodes([node for node in node_directories(data_dir) if has_segments(node)])


def previous_cluster(data_dir: str) -> dict[str, Any] | None:
    """Describe the cluster that stored its data in a directory, or return None if there is none.

    The result has the `STORED_FIELDS`, the "members" with their `NodeTraits`, and the number of "nodes". If they were
    recorded, it also has the launcher's "options", the "wanted_replicas", the "given" numbers and whether the
    directory "is_copy". Raises SettingError if the plan has a newer version.
    """
    directory = Path(data_dir)
    stored = _read_spec_file(directory)
    nodes = _nodes_with_data(directory)
    was_secure = stored.get("secure") is True
    found = {node.name: traits_of(node) for node in nodes}
    if not found and not all((directory / name).exists() for name in (SPEC_FILE, LOCATIONS_FILE)):
        return None
    try:
        previous = {
            name: tuple(stored[name]) if isinstance(stored[name], list) else stored[name] for name in STORED_FIELDS
        }
        found |= {name: NodeTraits(*traits) for name, traits in stored["members"].items()}  # even if lost on disk
        previous |= {name: True for name in ("resizing", "has_default_secret") if stored.get(name)}
        if "wanted_replicas" in stored:
            previous["wanted_replicas"] = int(stored["wanted_replicas"])
        if "given" in stored:
            previous["given"] = {name: int(number) for name, number in stored["given"].items()}
        if "options" in stored:
            options = {name: stored["options"][name] for name in _OPTIONS}
            optional = _GATEWAY_OPTIONS + _SPARSE_OPTIONS
            options |= {name: stored["options"][name] for name in optional if name in stored["options"]}
            if "backup" in options:
                options["backup"] = BackupSchedule(**options["backup"])
            if options["autoscale"]:
                options["autoscale"] = Autoscale(**options["autoscale"])
            if options["shard_map"]:
                options["shard_map"] = _relocated(options["shard_map"], stored, directory)
            if previous["secret"]:
                previous["secret"] = _relocated(stored["secret"], stored, directory)
            previous |= {"options": current_options(options), "is_copy": is_copied(stored["origin"], directory)}
    except (ValueError, TypeError, LookupError, AttributeError):
        if not found:
            return None
        secure = any((directory / name).exists() for name in ("secret", SECURE_MARKER))
        known = rebuild_spec_fields(directory, nodes)
        previous = known | {"secure": known.get("secure", secure) or was_secure or (directory / SECURE_MARKER).exists()}
    return previous | {"members": {name: found[name] for name in sorted(found, key=natural_order)}, "nodes": len(found)}


def refuse_lost_secret(data_dir: Path, secret_file: str) -> None:
    """Raise SettingError if the cluster of this data had a secret. Call this before `secret_file` is generated."""
    if (data_dir / SECURE_MARKER).exists():
        raise SettingError(
            f"the cluster in {data_dir} had a secret, but {secret_file} is missing: put that file back, or name it "
            f"with --secret. If it is lost, run `zkv admin secret new {shlex.quote(secret_file)}`, and give every "
            "application a new secret"
        )


def shards_of(previous: Mapping[str, Any]) -> int:
    """Return the setting `shards` of a result of `previous_cluster`."""
    return int(previous["settings"].get("shards", ClusterSettings().shards))


def run_dir_of(data_dir: Path) -> str | None:
    """Return the real path of the run directory whose cluster last used the data, or None if that is unknown."""
    run_dir = _read_spec_file(data_dir).get("run_dir")
    return os.path.realpath(run_dir) if isinstance(run_dir, str) else None


def original_of(data_dir: Path) -> Path | None:
    """Return the path of the directory that this one was copied from, or None if it is not known to be a copy."""
    try:
        origin = _read_spec_file(data_dir)["origin"]
        return Path(origin["path"]) if is_copied(origin, data_dir) else None
    except (SettingError, KeyError, TypeError):
        return None


def _relocated(file: str, stored: Mapping[str, Any], data_dir: Path) -> str:
    """Return the path of a file that may have been copied or moved together with the data or run directory."""
    old = Path(stored["origin"]["path"])
    moves = [(old, data_dir)]
    if old.parent == Path(stored["run_dir"]):
        moves.append((old.parent, data_dir.parent))
    path = Path(file).parent.resolve() / Path(file).name
    for source, target in moves:
        if path.is_relative_to(source):
            moved = target / path.relative_to(source)
            if moved.exists():
                return str(moved)
    return file


def merge_spec_fields(previous: Mapping[str, Any] | None, settings: Mapping[str, Any], **given: Any) -> dict[str, Any]:
    """Return fields for a spec. A field that is missing or None in `given` gets its `previous` value or its default."""
    defaults = ClusterSettings()
    inherited = {name: value for name, value in (previous or {}).items() if name in _INHERITED}
    fields = {"nodes": defaults.nodes} | inherited | {name: value for name, value in given.items() if value is not None}
    if given.get("replicas") is None:
        fields |= _derive_replicas(previous or {}, fields["nodes"], may_rise=given.get("nodes") is not None)
    return fields | {"settings": {**inherited.get("settings", {}), **settings}}


def _derive_replicas(previous: Mapping[str, Any], nodes: int, *, may_rise: bool) -> dict[str, int]:
    """Return the fields for the replicas of a start that gives no number. Raises SettingError if it would drop copies.

    The number rises only if `may_rise`, because a plain restart must not need more memory than the cluster had. In a
    plan without "wanted_replicas", the number counts as given.
    """
    last = previous.get("replicas", ClusterSettings().replicas)
    if 0 < nodes < min(previous.get("nodes", 0), previous.get("replicas", 0)):
        raise SettingError(
            f"the cluster keeps {last} copies of each key, and each copy needs its own node: to "
            f"shrink it to {counted(nodes, 'node')}, also give --rep {nodes}"
        )
    wanted = max(last, previous.get("wanted_replicas", 0))
    replicas = min(wanted if may_rise else last, nodes)
    if replicas < wanted:
        return {"replicas": replicas, "wanted_replicas": wanted}
    return {"replicas": replicas}


def spec_files(
    spec: ClusterSpec, members: Mapping[str, NodeTraits], *, formed: bool, resizing: bool = False
) -> dict[Path, Content]:
    """Return the files that the next start needs. Raises OSError.

    `formed` tells whether the cluster has served, and `resizing` whether its data has yet to move to a new size.
    """
    if spec.data_dir is None:
        return {}
    fields = asdict(spec)
    options = list(_OPTIONS)
    if spec.gateway:
        options += _GATEWAY_OPTIONS
    options += [name for name in _SPARSE_OPTIONS if fields.get(name)]
    content = {
        "version": SPEC_VERSION,
        **{name: fields[name] for name in STORED_FIELDS},
        "members": members,
        "given": spec.given_numbers,
        "options": {name: fields[name] for name in options},
        "origin": origin_of(spec.data_dir),
        "run_dir": str(Path(spec.run_dir).resolve()),
        "formed": formed,
    }
    if resizing:
        content["resizing"] = True
    if spec.has_default_secret:
        content["has_default_secret"] = True
    if spec.wanted_replicas:
        content["wanted_replicas"] = spec.wanted_replicas
    files = {Path(spec.data_dir, SPEC_FILE): Content(json.dumps(content).encode())}
    if spec.secure:
        files[Path(spec.data_dir, SECURE_MARKER)] = Content(b"")
    else:
        Path(spec.data_dir, SECURE_MARKER).unlink(missing_ok=True)
    return files


@contextmanager
def open_data_dir(
    spec: ClusterSpec, lock: DirectoryLock | None = None, before_changes: Callable[[], None] = lambda: None
) -> Iterator[dict[str, NodeTraits]]:
    """Lock and prepare the spec's data directory, and yield the nodes of the cluster that is resumed from it.

    `before_changes` is called after all checks and before any data is modified; it may raise to refuse the start.
    Raises LaunchError if the spec does not match the data, or the directory cannot be used.
    """
    if spec.data_dir is None:
        before_changes()
        yield {}
        return
    data_dir = Path(spec.data_dir)
    with closing(lock or DirectoryLock(data_dir)) as held:
        try:
            check_owner(data_dir / SPEC_FILE)
            held.take()
            _check_not_foreign(data_dir)
            stored = _read_spec_file(data_dir)
            if not spec.fresh and spec.remote is None:
                check_not_shared(data_dir, original_of(data_dir))
                check_data(spec, data_dir, had_cluster=_had_cluster(stored, data_dir))
            if spec.fresh:
                _check_deletable(data_dir)
            members = {} if spec.fresh else _resumed_members(spec, data_dir)
            before_changes()
            make_private(data_dir, DATA_ENTRIES)
            release_kept_space(data_dir / MANAGER)  # the launcher writes its files before the manager starts
            if spec.fresh:
                delete(data_dir)
            elif not members and stored.get("formed") is False:
                _delete_unformed_state(data_dir)
            convert_plan(data_dir / SPEC_FILE, partial(_nodes_with_data, data_dir))
            if spec.restore:
                for node in filter(is_copy, node_directories(data_dir)):
                    adopt_copy(node)
        except BlockingIOError:
            raise LaunchError(
                (
                    f"another cluster is using the data in {data_dir}: stop it first, or choose another directory with "
                    "--data-dir"
                ),
                exit_status=2,
            ) from None
        except OSError as error:
            if error.errno == errno.EIO:  # another directory would not have the data
                raise LaunchError(
                    f"{error.filename or data_dir} cannot be read ({error.strerror}): repair its disk. If the disk "
                    "belongs to a single node, you can unmount it instead, and start the cluster from the other nodes",
                    exit_status=2,
                ) from None
            raise LaunchError(
                f"the data directory {data_dir} cannot be used ({error.strerror}): choose another with --data-dir"
                f"{advice_on_access(error, data_dir)}",
                exit_status=2,
            ) from None
        except (SettingError, UsageError) as error:
            raise LaunchError(str(error), exit_status=2) from None
        yield members


def _had_cluster(stored: Mapping[str, Any], data_dir: Path) -> bool:
    """Return whether a cluster has served from this directory, judging by files other than its WALs."""
    if stored:
        return stored.get("formed") is not False  # a damaged plan may lack the field
    is_marked = any((node / "extent").exists() for node in node_directories(data_dir))
    return is_marked or (data_dir / MANAGER / "manager.sqlite").exists()


def _check_not_foreign(data_dir: Path) -> None:
    """Raise LaunchError if `SPEC_FILE` belongs to another program, so that it is not overwritten."""
    file = data_dir / SPEC_FILE
    was_used = any(data_dir.glob("server*/format")) or (data_dir / LOCATIONS_FILE).exists()
    if not file.exists() or was_used or _read_spec_file(data_dir).keys() >= {*STORED_FIELDS}:
        return
    if not all(name.encode() in file.read_bytes() for name in STORED_FIELDS):
        raise LaunchError(f"{file} was not written by zkv: choose an empty directory with --data-dir", exit_status=2)


def _used_nodes(data_dir: Path) -> list[Path]:
    return [node for node in node_directories(data_dir) if (node / "format").exists() or has_segments(node)]


def _check_deletable(data_dir: Path) -> None:
    """Raise UsageError if `delete` would meet a linked node, whose data may belong to another cluster."""
    dangling = dangling_link(data_dir)
    if dangling:
        raise UsageError(f"{dangling}. Nothing was deleted")
    links = [f"{path} is a link to {path.resolve()}" for path in _used_nodes(data_dir) if path.is_symlink()]
    if links:
        raise UsageError(
            f"--fresh does not delete data through a link, and {', '.join(links)}: remove each link, or choose "
            "another directory with --data-dir. Nothing was deleted"
        )


def delete(data_dir: Path) -> None:
    """Delete the cluster's data from the directory, and leave all other files."""
    for node in _used_nodes(data_dir):
        shutil.rmtree(node)
    _delete_state(data_dir)
    (data_dir / SPEC_FILE).unlink(missing_ok=True)


def _delete_state(data_dir: Path) -> None:
    for file in data_dir.glob("manager/manager.sqlite*"):
        file.unlink()


def _delete_unformed_state(data_dir: Path) -> None:
    """Delete the state of a first start that was killed before its cluster formed.

    The manager would prefer the nodes and shards in that state to those that this start has chosen.
    """
    from zkv.runtime.wal.verify import stored_state

    state = stored_state(data_dir / MANAGER)
    if state is not None and not state.map.version:
        _delete_state(data_dir)


def _resumed_members(spec: ClusterSpec, data_dir: Path) -> dict[str, NodeTraits]:
    previous = previous_cluster(str(data_dir))
    if previous is None:
        return {}
    given = spec.cluster_settings().to_wire()
    limit = int(given["memory_limit_bytes"])
    if 0 < limit < MIN_MEMORY_BYTES and limit != previous["settings"].get("memory_limit_bytes"):
        raise LaunchError(f"a memory limit of {limit} bytes is too small: did you mean {limit}MiB?", exit_status=2)
    inherited = ClusterSettings().to_wire() | previous["settings"]
    other = [name for name in given if given[name] != inherited[name] and name not in (*CHANGEABLE, "nodes")]
    if other == ["shards"] and spec.remote is None:
        raise LaunchError(
            f"{data_dir} holds the data of a cluster with shards = {inherited['shards']}, but this start has "
            f"{given['shards']}: omit that setting to resume it. To change the number, give --shards on the command "
            "line (in Python: reshard=True)",
            exit_status=2,
        )
    if other:
        what = "; ".join(f"{name} = {inherited[name]}, but this start has {given[name]}" for name in other)
        raise LaunchError(
            f"{data_dir} holds the data of a cluster with {what}: omit these options to resume it. "
            "(`zkv admin dump` and `load` move the data to a cluster with other settings; --fresh deletes it.)",
            exit_status=2,
        )
    reset: dict[str, Any] = {}
    if spec.zones != previous.get("zones"):
        reset["zone"] = ""
    if spec.weights != previous.get("weights"):
        reset["weight"] = None
    members = {name: traits._replace(**reset) for name, traits in previous["members"].items()}
    if spec.resizes:
        from zkv.launcher.files.size_check import check_more_replicas, check_shrink

        if spec.nodes < len(members):
            check_shrink(spec, members, data_dir)
        elif spec.replicas > previous.get("replicas", spec.replicas):
            check_more_replicas(spec, members, data_dir)
    return members


__all__ = [
    "merge_spec_fields",
    "delete",
    "open_data_dir",
    "original_of",
    "previous_cluster",
    "run_dir_of",
    "spec_files",
    "shards_of",
]
