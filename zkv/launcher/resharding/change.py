"""Replaces a stopped cluster by a successor with another number of shards (SAFETY 73).

The two run one after the other, as private clusters. The successor has the same nodes and stored options, so the
ordinary start that follows applies all other changes, such as another number of nodes.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from zkv.client import Client
from zkv.core.settings import LIVE
from zkv.data.resharding.dumping import dump_cluster
from zkv.data.resharding.loading import load_cluster
from zkv.data.resharding.manifest import STATE_DIR
from zkv.errors import LaunchError, SettingError, UsageError, ZkvError
from zkv.launcher.control.channel import call
from zkv.launcher.detached import start_in_background
from zkv.launcher.files import switch
from zkv.launcher.files.datadir import SPEC_FILE, open_data_dir, shards_of
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.fixed_ports import OF_MANAGERS
from zkv.launcher.ports import reserve
from zkv.launcher.resharding import checks
from zkv.launcher.spec import MANAGER, ClusterSpec
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.files.atomic import write_atomically
from zkv.runtime.transport.secret import Secret, write_secrets

_TIMEOUT_S: Final = 120.0
"""The limit on each request and each wait."""


def change_shards(spec: ClusterSpec, previous: Mapping[str, Any], say: Callable[[str], None]) -> None:
    """Give the `previous` cluster the spec's number of shards, and leave it stopped. Raises LaunchError."""
    assert spec.data_dir is not None
    data_dir = Path(spec.data_dir)
    run_dir = RunDir(Path(spec.run_dir))
    subject = f"the number of shards from {shards_of(previous)} to {spec.settings['shards']}"
    with ExitStack() as stack:
        way_back = f". The cluster is unchanged, and `zkv start --shards {shards_of(previous)}` starts it"
        with _reporting(f"cannot change {subject}", way_back):
            checks.check_start(spec, previous, data_dir)
            run_dir.acquire()
            stack.callback(run_dir.release)
            # The ordinary checks of the options, the data and the port come before the change.
            unchanged = replace(spec, settings=spec.settings | {"shards": shards_of(previous)})
            stack.enter_context(open_data_dir(unchanged))
            stack.enter_context(reserve(spec.port, bind=spec.bind))
            say(f"changing {subject}")
            try:
                _build_successor(spec, previous, data_dir, say)
            except BaseException:
                switch.settle(data_dir)
                raise
        say("switching to the new cluster")
        with _reporting(f"repeat this start to finish changing {subject}"):
            switch.decide(data_dir)
            switch.settle(data_dir)


@contextmanager
def _reporting(outcome: str, advice: str = "") -> Iterator[None]:
    try:
        yield
    except (ZkvError, OSError) as error:
        status = 2 if isinstance(error, UsageError | SettingError) else getattr(error, "exit_status", 3)
        raise LaunchError(f"{outcome}: {error}{advice}", exit_status=status) from error


def _build_successor(
    spec: ClusterSpec, previous: Mapping[str, Any], data_dir: Path, say: Callable[[str], None]
) -> None:
    """Leave a verified successor in `switch.NEW_DIR`."""
    work_dir = data_dir / switch.WORK_DIR
    new_dir = data_dir / switch.NEW_DIR
    dump_dir = work_dir / "dump"
    old = _private_spec(spec, previous, work_dir)
    work_dir.mkdir(mode=0o700)
    write_secrets(old.secret, [Secret.new()], replace=False)

    changes = {name: spec.settings[name] for name in spec.given_settings if name in ("shards", "overflow", *LIVE)}
    with _serving(old) as (kv, link):
        switch.discard_replaced(data_dir)
        manifest = dump_cluster(
            kv, link, dump_dir, changes | {"nodes": old.nodes}, say=say, timeout_s=_TIMEOUT_S, wal_copies=old.replicas
        )
    checks.check_machine(manifest.memory_bytes * old.replicas, old.nodes)

    new_dir.mkdir()
    (dump_dir / STATE_DIR).rename(new_dir / MANAGER)
    nodes = old.private_nodes
    own_limits = {
        name: traits.memory_limit_bytes for name, traits in nodes.items() if traits.memory_limit_bytes is not None
    }
    if spec.cluster_settings().overflow != "disk":
        nodes = {name: traits._replace(memory_limit_bytes=None) for name, traits in nodes.items()}
    new = replace(old, data_dir=str(new_dir), settings=old.settings | changes, private_nodes=nodes, resumes=False)
    with _serving(replace(new, durability="process")) as (kv, link):  # the switch syncs all files
        load_cluster(kv, link, dump_dir, own_limits, say=say, timeout_s=_TIMEOUT_S)
    checks.check_wals(new_dir / name for name in nodes)

    plan = json.loads((data_dir / SPEC_FILE).read_bytes())
    write_atomically(new_dir / SPEC_FILE, json.dumps(plan | {"settings": plan["settings"] | changes}))


def _private_spec(spec: ClusterSpec, previous: Mapping[str, Any], work_dir: Path) -> ClusterSpec:
    """Return the spec that serves the old data with a secret of its own, and that resets no lost shard."""
    return ClusterSpec(
        run_dir=str(RunDir(Path(spec.run_dir)).private),
        nodes=previous["nodes"],
        replicas=previous["replicas"],
        keeps_replicas=True,
        settings=previous["settings"] | {"on_loss": "keep"},
        manager_restart=False,
        data_dir=spec.data_dir,
        durability=previous["durability"],
        secure=True,
        secret=str(work_dir / "secret"),
        no_direct=True,
        log_level=spec.log_level,
        log_format=spec.log_format,
        resumes=True,
        bound_to_parent=True,
        start_timeout_s=spec.start_timeout_s,
        private_nodes=previous["members"],
    )


@contextmanager
def _serving(spec: ClusterSpec) -> Iterator[tuple[Client, AdminLink]]:
    """Run a private cluster. Raises LaunchError if there is any doubt about its data."""
    with ExitStack() as held:  # by default the manager would take its former ports, to which clients still connect
        ports = {name: held.enter_context(reserve(0)).getsockname()[1] for name in OF_MANAGERS}
    launcher = start_in_background(replace(spec, ports=ports))
    try:
        problems = [f"{name}: {why}" for name, why in launcher.status.get("warnings", {}).items()]
        if "lacks_data" in launcher.status:
            problems.insert(0, "the data of some shards is missing")
        if problems:
            raise LaunchError(f"{'; '.join(problems)}: start it as it is, and see `zkv status`")
        manager = launcher.status["manager"]["endpoint"]
        timeout_s = min(_TIMEOUT_S, spec.cluster_settings().timeout_limit_ms / 1000)
        with (
            AdminLink(manager, _TIMEOUT_S, absent_s=1, secret=spec.secret, run_dir=spec.run_dir) as link,
            Client(manager, secret=spec.secret, timeout_s=timeout_s, ack="all") as kv,
        ):
            yield kv, link
        unsaved = call(RunDir(Path(spec.run_dir)), {"do": "stop"}, timeout_s=_TIMEOUT_S)["not_saved"]
        if unsaved:
            raise LaunchError("; ".join(unsaved.values()))
    except BaseException:
        launcher.process.terminate()
        raise
    finally:
        launcher.wait()
        launcher.close_pipes()
