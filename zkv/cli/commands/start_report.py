"""What `zkv start` prints when the cluster is ready: how to use it, and what differs from the last start."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from zkv.cli.common.launcher_context import export_lines, process_table, resolve_run_dir
from zkv.cli.common.output import echo
from zkv.core.durations import exact_duration
from zkv.core.locations import GATEWAY_NAMESPACE, parse_location
from zkv.core.settings import WILDCARDS, split_endpoint
from zkv.errors import SettingError
from zkv.launcher.files.ineffective import ineffective_options
from zkv.launcher.files.resume import Options
from zkv.launcher.files.rundir import RunDir, display_path
from zkv.launcher.spec import DISK, RESIZE, WRITES, ClusterSpec
from zkv.text.render import counted

if TYPE_CHECKING:
    from zkv.launcher.files.last_start import LastStart
    from zkv.launcher.files.spec_builder import BuiltSpec

_MISSING_DATA: Final = "Some shards are not served because their data is missing. `zkv status` says what to do."


def start_notes(built: BuiltSpec, options: Options, last: LastStart, *, has_data_dir: bool) -> list[str]:
    """Return the notes and warnings about the options. `has_data_dir` says whether --data-dir was given."""
    spec = built.spec
    notes = [f"Warning: {text}." for text in ineffective_options(options, spec, has_data_dir=has_data_dir)]
    kept = list(built.kept)
    if spec.data_dir == last.data_dir:
        kept.insert(0, f"--data-dir {shlex.quote(last.data_dir)}")
    if kept:
        notes.append(f"Kept from the last start: {' '.join(kept)}")
    return notes + _inheritance_notes(built, options) + _last_start_notes(last, spec)


def _inheritance_notes(built: BuiltSpec, options: Options) -> list[str]:
    """Return the lines about the options of the last start that are dangerous, or are not kept."""
    notes = [f"Warning: {warning}." for warning in built.warnings]
    notes += [f"Note: {note}." for note in built.notes]
    previous = built.previous or {}
    if options.port is None and previous.get("options", {}).get("port") == 0 and built.spec.port:
        notes.append(f"Note: --port 0 is not kept, and the manager listens on port {built.spec.port}.")
    if not built.spec.bind:
        last_bind = previous.get("options", {}).get("bind")
        if last_bind:
            notes.append(f"Note: --bind {last_bind} is not kept, so the cluster listens only on loopback.")
    if previous.get("durability") == "process" and options.durability is None and built.spec.durability == "disk":
        notes.append("Note: --durability process is not kept, so each write now waits for the disk.")
    if previous and not previous.get("secure") and built.spec.has_default_secret:
        notes.append("Note: the cluster now has a secret, which other accounts need. --insecure runs it without one.")
    if previous and "options" not in previous:
        notes.append(
            "Note: this data has no record of --respawn, --no-manager-restart, --autoscale, --web and --port. "
            "Only those given now apply, and they are kept from now on."
        )
    return notes


def _last_start_notes(last: LastStart, spec: ClusterSpec) -> list[str]:
    """Return the lines that say why this is not the last cluster of the run directory, if it is not."""
    notes = []
    if last.in_memory and spec.data_dir is not None and not spec.fresh:
        notes.append("Note: the last start here used --durability none, which is not kept.")
    if last.data_dir not in ("", spec.data_dir):
        notes.append(f"Note: the data in {last.data_dir} is neither used nor deleted. --data-dir selects it.")
    return notes


def _names_other_cluster(named: str | None, manager: str) -> bool:
    try:
        return bool(named) and parse_location(named or "").managers not in ("", parse_location(manager).managers)
    except SettingError:
        return True


def print_ready(
    spec: ClusterSpec, status: dict[str, Any], notes: list[str], *, detached: bool, has_old_data: bool
) -> None:
    """Print the processes of a cluster that has started, the `notes`, and the commands with which to use it."""
    directory = RunDir(Path(spec.run_dir))
    manager = status["manager"]["endpoint"]
    # The variables that other commands need if they would not find this cluster by default.
    exports = []
    if directory.path != resolve_run_dir(None).path:
        exports.append(f"  export ZKV_RUN_DIR={shlex.quote(str(directory.path))}")
    if _names_other_cluster(os.environ.get("ZKV_MANAGER"), manager):
        exports.append(f"  export ZKV_MANAGER={manager}")
    copies = f"with {counted(status.get('replicas', spec.replicas), 'replica')} of each key"
    if spec.shard_map is not None:
        copies = f"with shards placed by {spec.shard_map}"
    is_resized = RESIZE not in status.get("warnings", ())
    size = counted(spec.nodes if is_resized else len(status["nodes"]), "node")
    is_ready = is_resized and "lacks_data" not in status and {DISK, WRITES}.isdisjoint(status.get("warnings", ()))
    lines = [
        f"A cluster of {size} {copies} is {'ready' if is_ready else 'running'}.",
        *(f"{name} was drained: its data has moved to the other nodes." for name in status.get("drained", ())),
        *([_MISSING_DATA] if "lacks_data" in status else []),
        *(f"Warning: {name}: {why}" for name, why in status.get("warnings", {}).items()),
        *notes,
        "",
        process_table(status, with_state=False),
        "",
        *exports,
        "  zkv put key1 value1\n  zkv get key1\n  zkv status",
        "  zkv stop" + ("" if detached else "   (or Ctrl-C here)"),
        "",
        f"Logs are in {directory}."
        + _describe_data_dir(spec, has_old_data=has_old_data and "lacks_data" not in status),
    ]
    if spec.remote is not None:
        kept = (
            f"in {status['data']} on its own machine"
            if status["data"]
            else "in memory only, and loses it when it stops"
        )
        lines[-1] = f"Logs are in {directory}.\nEach node stores its data {kept}."
        env = "zkv launch env"
        lines += [f"Clients on other machines need the secret file and these variables (see `{env}`):", ""]
        lines += [f"  {line}" for line in export_lines(manager, status["client_secret"])]
    elif spec.secure:
        lines.append(
            f"Encryption is on. Your commands and programs find the secret in {display_path(Path(spec.secret_file))}."
        )
        lines.append("To give an application access: zkv admin user add NAME --write NAMESPACE --output FILE")
    if spec.secure:
        lines += _describe_services(spec)
    if spec.is_exposed:
        lines += _describe_exposure(spec, manager)
    backup = spec.backup
    if backup is not None:
        every = exact_duration(backup.every_s or 0)
        kept = "the last one is" if backup.kept_count == 1 else f"the last {backup.kept_count} are"
        if backup.kept_count is None:
            kept = "all of the last day and a few older ones are"
        lines.append(f"A backup is written to {backup.directory} every {every}, and {kept} kept.")
    if spec.remote is None and any(directory.path.glob("s*/plan.json")):
        lines.append("Note: this is a local cluster. To start the earlier remote cluster of this directory, pass --on.")
    try:
        echo("\n".join(lines))
    except OSError:
        pass  # the output is closed, which must not stop the cluster


def _describe_services(spec: ClusterSpec) -> list[str]:
    """Return the lines that lead to the password and the token. They omit both, because the output may be a log."""
    lines = []
    if spec.gateway:
        granted = shlex.quote(spec.gateway_namespace or GATEWAY_NAMESPACE)
        lines.append(f"`zkv env --gateway` prints the URL with a password; with --user NAME, grant it `{granted}`.")
    if spec.web is not None:
        lines.append("`zkv env --web` prints the address of the web page with its token.")
    return lines


def _describe_exposure(spec: ClusterSpec, manager: str) -> list[str]:
    """Return the lines that say how others reach a cluster that listens beyond loopback, and what protects it."""
    if spec.bind in WILDCARDS:
        port = split_endpoint(manager)[1]
        lines = [f"Clients elsewhere set ZKV_MANAGER=tcp://HOST:{port}, with any name or address that leads here."]
    else:
        lines = [f"Clients elsewhere set ZKV_MANAGER={manager}."]
    if not spec.secure:
        lines.append("Warning: there is no secret, so anyone who can connect can read and delete all data.")
        return lines
    if spec.gateway:
        lines.append("Warning: the gateway uses no TLS, so its passwords and data cross the network unencrypted.")
    if spec.web is not None:
        lines.append("Warning: the web page uses no TLS, so its token and data cross the network unencrypted.")
    return lines


def _describe_data_dir(spec: ClusterSpec, *, has_old_data: bool) -> str:
    """Return the lines that say where the data is stored, each preceded by a line break."""
    from zkv.launcher.files.datadir import previous_cluster

    if spec.data_dir is None:
        before = Path(spec.run_dir, "data")
        return (
            f"\nThe existing data in {display_path(before)} is neither used nor deleted."
            if previous_cluster(str(before))
            else ""
        )
    had = "The data of the last run was recovered. " if has_old_data else ""
    return f"\n{had}Data is stored in {display_path(Path(spec.data_dir))} and kept for the next start."
