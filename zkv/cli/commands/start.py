"""`zkv start`: build a cluster spec from the options, start the launcher, and print how to use the cluster."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from zkv.cli.commands.remote_options import check_options, memory_limit_for
from zkv.cli.commands.start_options import BRIEF, EPILOG, start_options, unkept_flags
from zkv.cli.commands.start_places import check_no_remote_data, locate_data, reachable_run_dir, resolve_remote
from zkv.cli.commands.start_report import print_ready, start_notes
from zkv.cli.common.options import CommandFailure, select_settings, was_given
from zkv.cli.common.output import echo, rewritten_output
from zkv.cli.common.server_command import ServerCommand, log_output
from zkv.cli.common.unused_settings import describe_unknown_variables
from zkv.core.settings import ClusterSettings
from zkv.errors import LaunchError, SettingError
from zkv.launcher.files.backup_schedule import BackupOptions
from zkv.launcher.files.resume import DEFAULT_PORT, Options
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.fixed_ports import PORT_OPTIONS
from zkv.launcher.ports import parse_bind
from zkv.launcher.spec import RESIZE, WRITES, Autoscale, ClusterSpec, web_flags
from zkv.runtime.health.report import HealthReporter
from zkv.runtime.logs.options import LogOptions


class _StartCommand(ServerCommand):
    def begin_log(self, ctx: click.Context, options: LogOptions) -> None:
        """Pass the options on to `start`. Its own output is a log only in the foreground and in JSON."""
        for name, value in (("log_level", options.level), ("log_format", options.format)):
            ctx.params[name] = value if was_given(ctx, name) else None
        if options.is_json and not ctx.params["detach"]:
            super().begin_log(ctx, options)


@click.command(cls=_StartCommand, brief=BRIEF, epilog=EPILOG)
@start_options
@click.pass_context
def start(
    context: click.Context,
    /,
    nodes: int | None,
    replicas: int | None,
    bind: str,
    insecure: bool,
    port: int,
    detach: bool,
    print_logs: bool,
    manager_restart: bool | None,
    respawn: bool | None,
    zones: str,
    weights: str,
    autoscale: str | None,
    no_autoscale: bool,
    hold_s: float,
    cooldown_s: float,
    shard_map: str | None,
    no_shard_map: bool,
    data_dir: str | None,
    durability: str,
    secure: bool | None,
    secret: str | None,
    no_direct: bool,
    fresh: bool,
    restore: bool,
    web: bool | None,
    allow_changes: bool,
    allow_faults: bool,
    gateway: bool | None,
    gateway_port: int | None,
    gateway_namespace: str | None,
    gateway_hold: str | None,
    backup_dir: str | None,
    backup_every: float | None,
    backup_keep: int | None,
    no_backup: bool,
    log_level: str | None,
    log_format: str | None,
    run_dir: Path | None,
    **settings: Any,
) -> None:
    """Start a manager and N storage nodes."""
    from zkv.launcher.files.spec_builder import build_spec
    from zkv.launcher.scratch import is_scratch_cluster

    for line in describe_unknown_variables():
        echo(f"Warning: {line}", err=True)
    given = {
        name: value for name, value in select_settings(ClusterSettings, settings).items() if was_given(context, name)
    }
    for name, is_on, is_off in (
        ("shard-map", shard_map, no_shard_map),
        ("autoscale", autoscale, no_autoscale),
        ("web", allow_changes or allow_faults, web is False),
        ("gateway", gateway_port is not None or gateway_namespace is not None or gateway_hold, gateway is False),
        ("backup", backup_dir or backup_every or backup_keep, no_backup),
    ):
        if is_on and is_off:
            raise click.UsageError(f"--no-{name} conflicts with another option: remove one of them")
    if print_logs and detach:
        raise click.UsageError("--print-logs (ZKV_PRINT_LOGS) cannot be used with --detach: remove one of them")
    default_port = DEFAULT_PORT
    directory = reachable_run_dir(run_dir)
    check_options(settings)
    remote = None
    on = settings["on"]
    last, kept, local_dir = locate_data(directory, data_dir, on=on, durability=durability, fresh=fresh, restore=restore)
    if on:
        is_unsupervised = manager_restart is False or respawn is False
        if secure is False or shard_map or is_unsupervised:
            raise click.UsageError(
                "--no-secure, --shard-map, --no-respawn and --no-manager-restart cannot be used with --on"
            )
        if bind:
            raise click.UsageError("--bind (ZKV_BIND) cannot be used with --on, which chooses each machine's address")
        kept = str(directory.path / ("ssh" if on.startswith("ssh:") else "slurm"))
        remote, size, fresh = resolve_remote(settings, directory, kept, data_dir, durability, fresh=fresh)
        if remote.state and not insecure:
            from zkv.runtime.manager.stores.etcd import refuse_clear_password

            refuse_clear_password(remote.state)
        nodes = size if nodes is None else nodes
        secure = True
        respawn = True
        default_port = DEFAULT_PORT if on.startswith("ssh:") else 0  # Slurm machines are shared with other users
    times = {"hold_s": hold_s, "cooldown_s": cooldown_s}
    options = Options(
        nodes=nodes,
        replicas=replicas,
        port=port if was_given(context, "port") else None,
        ports={name: settings[name] for name in PORT_OPTIONS if settings[name] is not None},
        manager_restart=manager_restart,
        respawn=respawn,
        autoscale=False if no_autoscale else _parse_autoscale(autoscale, times),
        autoscale_times={name: seconds for name, seconds in times.items() if was_given(context, name)},
        shard_map=False if no_shard_map else shard_map,
        web=False if web is False else web_flags(bool(web), allow_changes, allow_faults),
        gateway=gateway,
        gateway_port=gateway_port,
        gateway_namespace=gateway_namespace,
        gateway_hold=gateway_hold,
        backup=BackupOptions(False if no_backup else backup_dir, backup_every, backup_keep),
        log_level=log_level,
        log_format=log_format,
        zones=zones.split(",") if zones else (),
        weights=_parse_weights(weights),
        durability=durability if durability != "none" and was_given(context, "durability") else None,
        secure=secure,
        secret=secret,
        settings=given,
        fresh=fresh,
        restore=restore,
    )
    built = build_spec(
        options,
        run_dir=str(directory.path),
        data_dir=kept,
        default_port=default_port,
        unused_data_dir=local_dir,
        last_security=last.security(),
        remote=remote,
        memory_settings=partial(memory_limit_for, settings["mem"]) if settings["mem"] else None,
        is_temporary=not on and is_scratch_cluster(directory, kept),
        no_direct=no_direct,
        bind=parse_bind(bind),
        insecure=insecure,
        unkept_flags=unkept_flags(context),
    )
    spec = built.spec
    if not on and not data_dir and kept and not (fresh or restore or built.previous):
        check_no_remote_data(directory)
    notes = start_notes(built, options, last, has_data_dir=bool(data_dir))

    def ready(status: dict[str, Any]) -> None:
        print_ready(spec, status, notes, detached=detach, has_old_data=built.previous is not None)

    try:
        if spec.logs.is_json and not detach:  # the format or the level may be that of the last start
            log_output(context, spec.logs)
        # ZKV_SHARDS may be meant for new clusters, so only the flag asks for a change.
        is_asked = context.get_parameter_source("shards") is ParameterSource.COMMANDLINE
        if (is_asked or built.outgrows) and built.previous and built.has_other_shards:
            from zkv.cli.common.signals import exit_on_signal
            from zkv.launcher.resharding.change import change_shards

            with exit_on_signal():
                change_shards(spec, built.previous, _show_progress)
        if detach:
            _run_detached(spec, ready)
        elif print_logs:
            _run_and_print_logs(spec, ready)
        else:
            _run_in_foreground(spec, ready)
    except LaunchError as error:
        raise CommandFailure(str(error), error.exit_status) from None


def _show_progress(line: str) -> None:
    echo(line, err=True)


def _run_detached(spec: ClusterSpec, ready: Callable[[dict[str, Any]], None]) -> None:
    """Start the launcher in the background. Raises CommandFailure if the cluster runs, but not as it was asked to."""
    from zkv.launcher.detached import start_in_background

    status = start_in_background(spec, echo, _show_progress).status
    ready(status)
    if "lacks_data" in status:
        raise CommandFailure("the cluster keeps running, but does not serve every shard: see `zkv status`", 3)
    if WRITES in status.get("warnings", ()):
        raise CommandFailure("the cluster keeps running, but has too few nodes for writes: see `zkv status`", 3)
    if RESIZE in status.get("warnings", ()):
        raise CommandFailure("the cluster keeps running, but has not reached its new size: see `zkv status`", 3)


def _run_in_foreground(spec: ClusterSpec, ready: Callable[[dict[str, Any]], None]) -> None:
    from zkv.launcher.factory import create_supervisor

    say = (lambda _: None) if spec.logs.is_json else echo
    with HealthReporter() as health:
        create_supervisor(spec, on_ready=ready, say=say).run(on_progress=_show_progress, health=health)


def _run_and_print_logs(spec: ClusterSpec, ready: Callable[[dict[str, Any]], None]) -> None:
    """Run the launcher in the foreground. All output goes through the printer, so that it cannot stall the launcher."""
    from zkv.launcher.factory import create_supervisor
    from zkv.launcher.log_printer import LogPrinter

    printer = LogPrinter(RunDir(Path(spec.run_dir)), spec.logs)
    with rewritten_output(lambda text, _: printer.say(text)), HealthReporter() as health:
        supervisor = create_supervisor(spec, on_ready=ready, say=lambda _: None)
        supervisor.run(on_progress=echo, printer=printer, health=health)


def _parse_autoscale(text: str | None, times: dict[str, float]) -> Autoscale | None:
    return None if text is None else Autoscale.parse(text, **times)


def _parse_weights(text: str) -> tuple[float, ...]:
    try:
        return tuple(float(word) for word in text.split(",")) if text else ()
    except ValueError:
        raise SettingError(f"invalid --weights {text!r}: use numbers separated by commas, such as 1,1,2") from None
