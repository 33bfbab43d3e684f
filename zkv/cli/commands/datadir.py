"""`zkv admin verify` and `zkv admin recover`: check and repair stored data while no cluster runs on it."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any, Final

import click

from zkv.cli.common.dump_context import describe_namespaces, dump_fields
from zkv.cli.common.options import CONTEXT, Command, UserPath, confirm_loss, yes_option
from zkv.cli.common.output import echo
from zkv.errors import UsageError
from zkv.text.render import as_json, byte_count, counted

EXIT_FAULTS: Final = 1
_PATH: Final = UserPath(exists=True, path_type=Path)
_json_option: Final = click.option("--json", "json_", is_flag=True, help="Print the result as one JSON object.")


@click.command(
    cls=Command,
    context_settings=CONTEXT,
    epilog="""\
PATH is a dump, an increment, a directory of backups, a run directory, a cluster's data directory or the directory of
one node. The command verifies every checksum, and looks for missing and truncated files. It contacts no cluster.

For a dump, it prints the date and the namespaces. For an increment, it also checks every file that the increment
needs, and for a directory of backups, all points and undo files. It names the first faulty file of each chain.

A copy of a data directory that was not taken after a clean stop is a fault. For a cluster, the command also checks
that every shard has a complete replica.

Examples:

  zkv admin verify backup.zkv
  zkv admin verify /srv/backups
  zkv admin verify /backups/data --json

Exit status: 0 no fault was found; 1 a fault was found; 2 PATH does not exist or is a directory without zkv data.
""",
)
@click.argument("path", type=_PATH)
@_json_option
def verify(path: Path, json_: bool) -> None:
    """Check backups or a data directory offline, read-only."""
    from zkv.cli.commands.verify_backups import check_backups

    checked = check_backups(path)
    if checked:
        result, lines = checked
    else:
        result = _check_directory(path) if path.is_dir() else _check_dump(path)
        lines = _describe(result)
        if result["faults"] and result["kind"] != "dump":
            lines += _advice(result)
    echo(as_json(result) if json_ else "\n".join(lines))
    if result["faults"]:
        raise click.exceptions.Exit(EXIT_FAULTS)


@click.command(
    cls=Command,
    context_settings=CONTEXT,
    epilog="""\
PATH is a run directory, a cluster's data directory or the directory of one node. Its nodes must be stopped.

A copied directory is adopted: its nodes replace the originals, which must not run again. A WAL with gaps is marked
so that its node replays past them. Its shards are taken from other nodes if those have complete replicas. Otherwise
they are served only after `zkv admin adopt-shards --all-lost`; keys may then be missing or have older values, and
deleted keys may reappear. No WAL segment is deleted.

The command asks before it accepts a copy that is damaged, or was taken from a running or crashed node. Such a copy
may lack writes, and may hold only parts of transactions.

Examples:

  zkv admin recover ~/.zkv/default
  zkv admin recover /var/lib/zkv/server1

Exit status: 0 every directory can be opened and every shard has a replica; 1 otherwise; 2 a node is running on
PATH, PATH holds no zkv data, or a doubtful copy needs --yes.
""",
)
@click.argument("path", type=_PATH)
@yes_option
@_json_option
def recover(path: Path, yes: bool, json_: bool) -> None:
    """Make a copied or damaged data directory usable again.

    All readable data is kept.
    """
    from zkv.launcher.files.datadir import original_of
    from zkv.launcher.files.links import check_not_shared
    from zkv.migrations.node_directories import stored_format
    from zkv.runtime.wal import node_directory
    from zkv.runtime.wal.verify import node_directories

    if not path.is_dir():
        raise UsageError(f"{path} is not a directory: to restore a dump, use `zkv admin load`")
    directories = node_directories(path)
    if directories != [path]:
        check_not_shared(directories[0].parent, original_of(directories[0].parent))
    for directory in directories:  # refuse before anything is changed
        stored_format(directory)
        node_directory.check_unused(directory)
    for directory in directories:
        flaw = node_directory.flaw_of_copy(directory)
        if flaw:
            confirm_loss(f"use {path} although data may be missing ({directory.name}: {flaw})", yes=yes, json_=json_)
            break
    actions = []
    for directory in directories:
        done = []
        if node_directory.is_copy(directory):
            node_directory.adopt_copy(directory)
            done.append("adopted the copy; do not start its original again")
        for action in (*done, *node_directory.recover(directory)):
            actions.append({"path": str(directory), "action": action})
            if not json_:
                echo(f"{directory}: {action}")
    result = _check_directory(path)
    is_usable = not any(node["problem"] for node in result["nodes"]) and result.get("shards") != 0
    is_usable = is_usable and not result.get("missing_shards")
    if json_:
        echo(as_json(result | {"actions": actions, "usable": is_usable}))
    else:
        heading = [] if actions else ["Nothing was changed."]
        echo("\n".join(heading + _describe(result | {"actions": actions})))
    if not is_usable:
        raise click.exceptions.Exit(EXIT_FAULTS)


def _check_dump(path: Path) -> dict[str, Any]:
    from zkv.data.format import BadDump, summary

    result: dict[str, Any] = {"path": str(path), "kind": "dump"}
    try:
        with path.open("rb") as file:
            contents = summary.verify(file)
    except BadDump as error:
        if _is_archive(path):
            fault = f"{path} is a tar archive: unpack it into an empty directory, and verify that directory"
            return result | {"ok": False, "faults": [fault]}
        return result | {"ok": False, "faults": [str(error)]}
    except OSError as error:
        return result | {"ok": False, "faults": [f"{path} cannot be read: {error.strerror}"]}
    return result | {"ok": True, "faults": [], "half_restored": bool(contents.half_restored), **dump_fields(contents)}


def _is_archive(path: Path) -> bool:
    import tarfile

    try:
        # An empty archive is a run of zeros, which is more likely a damaged dump.
        with tarfile.open(path) as archive:
            return archive.next() is not None
    except (tarfile.TarError, OSError, EOFError):
        return False


def _check_directory(path: Path) -> dict[str, Any]:
    from zkv.launcher.files.datadir import original_of
    from zkv.launcher.files.links import COPY_ADVICE, uncopied_links
    from zkv.runtime.wal.node_directory import link_problem
    from zkv.runtime.wal.verify import check_node, coverage, node_directories

    directories = node_directories(path)
    reports = [check_node(directory) for directory in directories]
    nodes: list[dict[str, Any]] = [
        {
            "path": str(directory),
            "problem": files.problem,
            "copy": files.is_copy,
            "incomplete": files.is_incomplete,
            "cut_short": bool(doubt),
            "format": files.format,
            "segments": files.segments,
            "bytes": files.bytes,
            "shards": len(held.keys) if held else 0,
            "keys": sum(held.keys.values()) if held else 0,
            "stale_shards": len(held.stale_keys) if held else 0,
            "stale_keys": sum(held.stale_keys.values()) if held else 0,
            "set_aside": list(map(str, files.set_aside)),
        }
        for directory, files, held, doubt in reports
    ]
    faults = [node["problem"] for node in nodes if node["problem"]]
    faults += [held.stale_problem for _, _, held, _ in reports if held and held.stale_problem]
    faults += [f"{node.path} is not a usable backup: {node.doubt}" for node in reports if node.doubt]
    faults += [f"{node['path']} may lack acknowledged writes" for node in nodes if node["incomplete"]]
    faults += [
        f"{node['path']} has no keys, and an earlier WAL is set aside in {node['set_aside'][-1]}"
        for node in nodes
        if node["set_aside"] and not node["shards"] and not node["problem"]
    ]
    result: dict[str, Any] = {"path": str(path), "kind": "node", "nodes": nodes, "keys": nodes[0]["keys"]}
    if directories != [path]:
        data_dir = directories[0].parent
        found = coverage(reports, data_dir / "manager")
        uncopied = uncopied_links(data_dir, original_of(data_dir))
        links = {
            link: f"{link} is a link to {link.resolve()}, which was not copied: {COPY_ADVICE}" for link in uncopied
        }
        for name in found.absent:
            problem = link_problem(data_dir / name)
            if problem:
                links[data_dir / name] = problem
        faults += links.values()
        has_all_shards = bool(found.shards) and not found.missing and not found.incomplete
        result |= {
            "kind": "cluster",
            "keys": found.keys,
            "shards": found.shards,
            "complete": has_all_shards and not uncopied,
            "faulty_links": list(map(str, links)),
            "incomplete_shards": list(found.incomplete),
            "missing_shards": list(found.missing),
        }
        if not found.shards:
            faults.append("no directory holds a shard map")
        if found.absent:
            faults.append(f"there is no usable data of {', '.join(found.absent)}")
        if found.missing:
            faults.append(f"no usable replica of {len(found.missing)} of {found.shards} shards: their keys are missing")
        if found.incomplete:
            faults.append(
                f"only incomplete replicas of {len(found.incomplete)} of {found.shards} shards: "
                "keys may be missing or have older values, and deleted keys may reappear"
            )
    return result | {"ok": not faults, "faults": faults}


def _advice(result: dict[str, Any]) -> list[str]:
    """Return what to do about the faults of a directory."""
    if result.get("faulty_links"):
        return []  # these faults include their remedy
    has_other_faults = len(result["faults"]) > sum(node["incomplete"] for node in result["nodes"])
    if result.get("complete") and not has_other_faults:
        return ["Nothing is lost. If a disk is full, free space on it. Then start the cluster, which repairs itself."]
    return [f"To recover the readable data: zkv admin recover {shlex.quote(result['path'])}"]


def _date(time_ms: int) -> str:
    from zkv.text.cluster import local_time

    return local_time(time_ms) if time_ms else "unknown"


def _describe(result: dict[str, Any]) -> list[str]:
    from zkv.data.backups.points import date_of_point
    from zkv.data.format.restore_marks import HALF_RESTORED

    lines = []
    for node in result.get("nodes", ()):
        held = f"{counted(node['keys'], 'key')} in {counted(node['shards'], 'shard')}, {byte_count(node['bytes'])}"
        lines.append(f"{node['path']}: {'cannot be opened' if node['problem'] else held}{' (a copy)' * node['copy']}")
        if node["stale_keys"]:
            stale = f"{counted(node['stale_keys'], 'key')} in stale copies of {counted(node['stale_shards'], 'shard')}"
            lines.append(f"  it also keeps {stale}")
        lines += [f"  an earlier WAL is set aside in {aside}" for aside in node["set_aside"]]
    if "namespaces" in result:
        lines += [
            f"Dumped at: {_date(date_of_point(result['path']) or result['date_ms'] or result['cluster_ms'])}",
            f"Namespaces: {describe_namespaces(result['namespaces'])}",
        ]
    if result.get("half_restored"):
        lines.append(f"Warning: the dump {HALF_RESTORED}.")
    lines += [f"Fault: {fault}" for fault in result["faults"]]
    if result.get("missing_shards") and any(node["keys"] or node["stale_keys"] for node in result["nodes"]):
        lines.append("If nodes have older copies of them, start the cluster and follow `zkv status`.")
    elif result.get("incomplete_shards") and "actions" in result:
        lines.append("To serve them as they are, start the cluster and run `zkv admin adopt-shards --all-lost`.")
    if result.get("complete") or (result["kind"] == "dump" and result["ok"]):
        lines.append(f"Every shard has a complete replica: {counted(result['keys'], 'key')}.")
    elif result["ok"]:
        lines.append("No fault was found.")
    return lines


COMMANDS: Final[tuple[click.Command, ...]] = (verify, recover)
