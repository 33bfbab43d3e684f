"""`zkv start` and `LocalCluster` build the same spec from the same options. No process is started."""

import json
import re
import shutil
from dataclasses import replace

import pytest
from click.testing import CliRunner

from zkv import LocalCluster, SettingError
from zkv.cli.commands.start import start
from zkv.core.backups import BackupSchedule
from zkv.core.limits import MIB
from zkv.launcher.files.datadir import spec_files
from zkv.launcher.files.resume import Options
from zkv.launcher.files.spec_builder import build_spec
from zkv.launcher.scratch import SCRATCH_ENV
from zkv.launcher.spec import Autoscale, ClusterSpec, NodeTraits

SAME_OPTIONS = [
    ("", {}),
    ("--nodes 2", {"nodes": 2}),
    ("--nodes 4 --rep 1", {"nodes": 4, "replicas": 1}),
    ("--zones a,b --weights 1,2.5", {"zones": ["a", "b"], "weights": [1, 2.5]}),
    ("--no-respawn --no-manager-restart", {"respawn": False, "manager_restart": False}),
    ("--autoscale 2:7 --autoscale-hold 1 --autoscale-cooldown 2", {"autoscale": Autoscale(2, 7, 1.0, 2.0)}),
    ("--no-autoscale --no-web --no-shard-map", {"autoscale": False, "web": False, "shard_map": False}),
    ("--gateway", {"gateway": True}),
    ("--no-gateway", {"gateway": False}),
    ("--backup-dir b", {"backup_dir": "b"}),
    ("--backup-dir b --backup-every 15m --backup-keep 3", {"backup_dir": "b", "backup_every": 900, "backup_keep": 3}),
    ("--no-backup", {"backup_dir": False}),
    ("--durability disk", {"durability": "disk"}),
    ("--secure", {"secure": True}),
    ("--no-secure", {"secure": False}),
    ("--shards 8 --memory-limit 64MiB --eviction lru", {"shards": 8, "memory_limit": "64MiB", "eviction": "lru"}),
    ("--fresh", {"fresh": True}),
    ("--restore", {"restore": True}),
]
SAME_MISTAKES = [
    ("--nodes 2 --rep 3", {"nodes": 2, "replicas": 3}),
    ("--nodes 9 --autoscale 2:4", {"nodes": 9, "autoscale": (2, 4)}),
    ("--fresh --restore", {"fresh": True, "restore": True}),
    ("--zones a,,b", {"zones": ["a", "", "b"]}),
    ("--backup-every 1h", {"backup_every": "1h"}),
    ("--backup-dir b --backup-every 0", {"backup_dir": "b", "backup_every": 0.0}),
    ("--overflow disk", {"overflow": "disk"}),
    ("--shard-map missing.json", {"shard_map": "missing.json"}),
]


class Launched(BaseException):
    """Carries the spec out of the code under test, in place of starting a launcher."""


@pytest.fixture(autouse=True)
def no_launcher(monkeypatch, tmp_path):
    monkeypatch.setattr("zkv.launcher.resharding.change.change_shards", lambda *arguments: None)

    def launch(spec, *arguments):
        raise Launched(spec)

    monkeypatch.setattr("zkv.launcher.detached.start_in_background", launch)
    monkeypatch.setattr("zkv.launcher.local_cluster.start_in_background", launch)
    monkeypatch.chdir(tmp_path)
    for parameter in start.params:
        if parameter.envvar:
            monkeypatch.delenv(parameter.envvar, raising=False)


def store_cluster(run_dir):
    """Leave the files of a stopped cluster, most of whose options differ from the defaults."""
    data = run_dir / "data"
    members = {name: NodeTraits("rack") for name in ("server1", "server2", "server3")}
    for name in members:
        (data / name).mkdir(parents=True)
        (data / name / "00000001.wal").touch()
    fields = {"zones": ("rack",), "respawn": True, "secure": True, "autoscale": Autoscale(2, 6, 3.0, 4.0)}
    spec = ClusterSpec(str(run_dir), 3, 2, data_dir=str(data), settings={"history_bytes": 3 * MIB}, **fields)
    for path, content in spec_files(spec, members, formed=True).items():
        path.write_bytes(content.data)
    return spec


def words_of(message):
    """Split a message so that an option, such as `--data-dir`, equals its argument, `data_dir`."""
    return re.findall(r"[A-Za-z0-9]+", message)


def run_start(run_dir, flags):
    return CliRunner().invoke(start, ["--detach", "--port", "0", "--run-dir", str(run_dir), *flags.split()])


def spec_of_command(run_dir, flags):
    with pytest.raises(Launched) as launched:
        run_start(run_dir, flags)
    return launched.value.args[0]


def spec_of_local_cluster(run_dir, **options):
    with pytest.raises(Launched) as launched:
        LocalCluster(run_dir=run_dir, **{"data_dir": run_dir / "data", **options})
    assert launched.value.args[0].bound_to_parent
    return replace(launched.value.args[0], bound_to_parent=False)


@pytest.mark.extended
@pytest.mark.parametrize("has_data", [False, True], ids=["empty", "resumed"])
@pytest.mark.parametrize(("flags", "options"), SAME_OPTIONS, ids=[flags for flags, _ in SAME_OPTIONS])
def test_same_options_give_the_same_spec(tmp_path, flags, options, has_data):
    if has_data:
        store_cluster(tmp_path)
    assert spec_of_command(tmp_path, flags) == spec_of_local_cluster(tmp_path, **options)


@pytest.mark.parametrize(("flags", "options"), SAME_MISTAKES, ids=[flags for flags, _ in SAME_MISTAKES])
def test_same_mistake_gives_the_same_error(tmp_path, flags, options):
    with pytest.raises(SettingError) as from_python:
        spec_of_local_cluster(tmp_path, **options)
    result = run_start(tmp_path, flags)
    assert result.exit_code == 2
    assert words_of(result.stderr) == ["Error", *words_of(str(from_python.value))]


def test_shard_map_gives_the_same_spec(tmp_path):
    names = ["server1", "server2"]
    (tmp_path / "map.json").write_text(json.dumps({"nodes": names, "shards": {"0-7": names, "8-15": names[::-1]}}))
    spec = spec_of_command(tmp_path, "--shard-map map.json")
    assert spec == spec_of_local_cluster(tmp_path, shard_map="map.json")
    assert (spec.nodes, spec.replicas) == (2, 2)


def test_cluster_in_memory_gives_the_same_spec_but_has_a_secret_unless_it_is_temporary(tmp_path):
    temporary = spec_of_local_cluster(tmp_path, data_dir=None)
    assert not temporary.secure
    expected = replace(temporary, secure=True, has_default_secret=True, durability="disk")
    assert spec_of_command(tmp_path, "--durability none") == expected


def test_start_without_options_resumes_the_stored_spec(tmp_path):
    stored = store_cluster(tmp_path)
    assert spec_of_command(tmp_path, "") == replace(stored, resumes=True, keeps_replicas=True)


@pytest.mark.parametrize("flags", ["--fresh", "--durability none"])
def test_start_that_does_not_use_the_data_inherits_only_encryption(tmp_path, flags):
    store_cluster(tmp_path)
    spec = spec_of_command(tmp_path, flags)
    assert (spec.secure, spec.nodes, spec.settings, spec.autoscale, spec.resumes) == (True, 5, {}, None, False)


def test_command_inherits_each_autoscale_time_separately_but_local_cluster_does_not(tmp_path):
    store_cluster(tmp_path)
    assert spec_of_command(tmp_path, "--autoscale 1:9").autoscale == Autoscale(1, 9, 3.0, 4.0)
    assert spec_of_command(tmp_path, "--autoscale-hold 7").autoscale == Autoscale(2, 6, 7.0, 4.0)
    assert spec_of_local_cluster(tmp_path, autoscale=(1, 9)).autoscale == Autoscale(1, 9)


def test_memory_limit_is_derived_from_the_history_size_unless_it_is_given(tmp_path):
    def limit_of(**settings):
        built = build_spec(
            Options(settings=settings),
            run_dir=str(tmp_path),
            data_dir=str(tmp_path / "data"),
            default_port=0,
            memory_settings=lambda history_bytes: {"memory_limit_bytes": 4 * history_bytes},
        )
        return built.spec.settings["memory_limit_bytes"] // MIB

    store_cluster(tmp_path)
    assert (limit_of(), limit_of(history_bytes=5 * MIB), limit_of(memory_limit_bytes=64 * MIB)) == (12, 20, 64)


@pytest.mark.parametrize(("given", "changes"), [((), False), (("eviction",), False), (("memory_limit_bytes",), True)])
def test_only_a_given_setting_is_a_change_of_a_running_cluster(given, changes):
    settings = {"memory_limit_bytes": 8 * MIB, "eviction": "lru"}
    spec = ClusterSpec(run_dir="/run", nodes=3, replicas=2, settings=settings, given_settings=given)
    previous = {"nodes": 3, "replicas": spec.replicas, "settings": settings | {"memory_limit_bytes": MIB}}
    assert spec.changes(previous) == changes
    assert spec.changes(previous | {"replicas": 1})
    assert spec.changes(previous | {"nodes": 4})


def store_backups(run_dir, every_s=900.0, keep=7):
    spec = replace(store_cluster(run_dir), backup=BackupSchedule(str(run_dir / "backups"), every_s, keep))
    for path, content in spec_files(spec, {}, formed=True).items():
        path.write_bytes(content.data)
    return spec.backup


def test_each_option_of_backups_is_inherited_until_they_are_turned_off(tmp_path):
    stored = store_backups(tmp_path)
    assert spec_of_command(tmp_path, "").backup == stored
    assert spec_of_command(tmp_path, "--backup-keep 3").backup == replace(stored, keep=3)
    assert spec_of_command(tmp_path, "--backup-dir other").backup == replace(stored, directory=str(tmp_path / "other"))
    assert spec_of_command(tmp_path, "--no-backup").backup is None


def test_new_schedule_makes_a_backup_a_minute_and_keeps_a_day(tmp_path):
    backup = spec_of_command(tmp_path, "--backup-dir b").backup
    assert (backup.every_s, backup.is_incremental, backup.kept_count) == (60, True, None)


def test_stored_hourly_schedule_stays_and_does_not_limit_a_shorter_interval_to_24_points(tmp_path):
    stored = store_backups(tmp_path, 3600.0, 24)
    assert spec_of_command(tmp_path, "").backup == spec_of_command(tmp_path, "--backup-every 1h").backup == stored
    options = "--backup-every 1m", "--backup-every 1d", "--backup-every 1m --backup-keep 24"
    assert [spec_of_command(tmp_path, each).backup.kept_count for each in options] == [None, 24, 24]


@pytest.mark.parametrize(("every", "kept_count"), [("1m", None), ("1h", 48), ("2h", 48), ("1d", 48)])
def test_stored_count_is_not_applied_to_increments_at_a_shorter_interval(tmp_path, every, kept_count):
    store_backups(tmp_path, 7200.0, 48)
    assert spec_of_command(tmp_path, f"--backup-every {every}").backup.kept_count == kept_count


def test_count_without_an_interval_means_hourly_backups(tmp_path):
    backup = spec_of_command(tmp_path, "--backup-dir b --backup-keep 48").backup
    assert (backup.every_s, backup.kept_count) == (3600, 48)


def test_unusable_backup_directory_stops_a_start_only_if_it_was_given(tmp_path):
    stored = store_backups(tmp_path)
    (tmp_path / "backups").touch()
    assert spec_of_command(tmp_path, "").backup == stored
    assert run_start(tmp_path, "--backup-dir backups").exit_code == 2


def test_copy_of_a_cluster_does_not_inherit_the_backup_directory_and_says_so(tmp_path):
    store_backups(tmp_path / "original")
    copy = shutil.copytree(tmp_path / "original", tmp_path / "copy")
    built = build_spec(Options(restore=True), run_dir=str(copy), data_dir=str(copy / "data"), default_port=0)
    assert built.spec.backup is None
    assert any("--backup-dir" in note for note in built.notes)


def test_fresh_start_says_that_it_ends_the_backups(tmp_path):
    store_backups(tmp_path)
    built = build_spec(Options(fresh=True), run_dir=str(tmp_path), data_dir=str(tmp_path / "data"), default_port=0)
    assert built.spec.backup is None
    assert any("--backup-dir" in note for note in built.notes)


def test_fixed_ports_are_kept_until_they_are_turned_off(tmp_path):
    store_cluster(tmp_path)
    first = spec_of_command(tmp_path, "--map-port 5552 --port-range 5560-5579")
    for path, content in spec_files(first, {}, formed=True).items():
        path.write_bytes(content.data)
    assert spec_of_command(tmp_path, "").ports == {"map_port": 5552, "port_range": "5560-5579"}
    assert spec_of_command(tmp_path, "--map-port 0 --port-range=").ports == {}


def store_start(run_dir, flags, nodes_at_stop=None):
    """Leave the files of a cluster that was started with these flags and then stopped, and return its spec."""
    spec = spec_of_command(run_dir, flags)
    members = {f"server{number + 1}": NodeTraits() for number in range(nodes_at_stop or spec.nodes)}
    shutil.rmtree(spec.data_dir, ignore_errors=True)
    for name in members:
        (run_dir / "data" / name).mkdir(parents=True)
        (run_dir / "data" / name / "00000001.wal").touch()
    for path, content in spec_files(spec, members, formed=True).items():
        path.write_bytes(content.data)
    return spec


@pytest.mark.parametrize(
    "starts",
    [
        {"--nodes 1": 1, "--nodes 3": 3},
        {"--nodes 1": 1, "": 1, "--nodes 2": 2, "--nodes 5": 3},
        {"--nodes 1 --rep 1": 1, "--nodes 3": 1},
        {"--nodes 2": 2, "--rep 2": 2, "--nodes 5": 2},
        {"--nodes 4 --rep 4": 4, "--nodes 5": 4},
    ],
    ids=", ".join,
)
def test_replicas_follow_the_nodes_unless_they_were_given(tmp_path, starts):
    specs = {flags: store_start(tmp_path, flags) for flags in starts}
    assert {flags: spec.replicas for flags, spec in specs.items()} == starts
    assert {spec.cluster_settings().shards for spec in specs.values()} == {1024}


def test_default_replicas_do_not_fall_with_the_given_nodes(tmp_path):
    store_start(tmp_path, "--nodes 2")
    assert run_start(tmp_path, "--nodes 1").exit_code == 2


def test_plain_restart_of_a_grown_cluster_adds_no_replicas(tmp_path):
    store_start(tmp_path, "--nodes 1", nodes_at_stop=3)
    assert store_start(tmp_path, "").replicas == 1
    assert spec_of_local_cluster(tmp_path, nodes=3).replicas == 3


@pytest.mark.parametrize(("replicas", "eviction", "notes"), [(None, "lru", 1), (3, "lru", 0), (None, "none", 0)])
def test_rise_of_the_replicas_is_reported_if_it_was_not_given_and_can_evict_keys(tmp_path, replicas, eviction, notes):
    store_start(tmp_path, f"--nodes 1 --memory-limit 64MiB --eviction {eviction}", nodes_at_stop=3)
    options = Options(nodes=3, replicas=replicas)
    built = build_spec(options, run_dir=str(tmp_path), data_dir=str(tmp_path / "data"), default_port=0)
    assert len(built.notes) == notes


def test_replicas_that_a_forced_drain_has_cost_are_reported_and_return_with_the_nodes(tmp_path):
    store_start(tmp_path, "--nodes 4 --rep 4", nodes_at_stop=2)
    built = build_spec(Options(), run_dir=str(tmp_path), data_dir=str(tmp_path / "data"), default_port=0)
    assert any("--nodes" in note for note in built.notes)
    assert [store_start(tmp_path, flags).replicas for flags in ("", "--nodes 5")] == [2, 4]


def test_replicas_of_a_plan_without_wanted_replicas_count_as_given(tmp_path):
    store_start(tmp_path, "--nodes 1")
    plan = json.loads((tmp_path / "data/plan.json").read_text())
    del plan["wanted_replicas"]
    (tmp_path / "data/plan.json").write_text(json.dumps(plan))
    assert [store_start(tmp_path, flags).replicas for flags in ("", "--nodes 3")] == [1, 1]


@pytest.mark.parametrize(
    "starts",
    [
        {"": ("disk", True), "--insecure": ("disk", False), "--nodes 5": ("disk", True)},
        {"--durability process --insecure": ("process", False), "": ("disk", True)},
        {"--no-secure": ("disk", False), "": ("disk", True)},
        {"--secure": ("disk", True), "": ("disk", True), "--insecure": ("disk", True), "--no-secure": ("disk", False)},
        {"": ("disk", True), "--fresh --insecure": ("disk", False), "--fresh": ("disk", True)},
    ],
    ids=", ".join,
)
def test_weaker_durability_and_security_last_for_one_start(tmp_path, starts):
    specs = {flags: store_start(tmp_path, flags) for flags in starts}
    assert {flags: (spec.durability, spec.secure) for flags, spec in specs.items()} == starts


def test_only_the_cluster_of_zkv_scratch_needs_no_secret_and_no_sync(tmp_path, monkeypatch):
    monkeypatch.setenv(SCRATCH_ENV, str(tmp_path))
    starts = (tmp_path, ""), (tmp_path, "--data-dir lasting"), (tmp_path / "other", "")
    specs = [spec_of_command(*start) for start in starts]
    assert [(spec.secure, spec.durability) for spec in specs] == [(False, "process"), (True, "disk"), (True, "disk")]


@pytest.mark.parametrize(("value", "is_secure"), [("1", False), ("true", False), ("0", True), ("", True)])
def test_variable_waives_the_default_secret(tmp_path, monkeypatch, value, is_secure):
    monkeypatch.setenv("ZKV_INSECURE", value)
    assert spec_of_command(tmp_path, "").secure == spec_of_local_cluster(tmp_path).secure == is_secure


@pytest.mark.parametrize("service", ["--gateway", "--web"])
def test_service_without_tls_is_refused_beyond_loopback_unless_it_is_permitted(tmp_path, monkeypatch, service):
    monkeypatch.setattr("zkv.launcher.spec.check_web_installed", lambda: None)
    assert run_start(tmp_path, f"--bind 0.0.0.0 {service}").exit_code == 2
    assert spec_of_command(tmp_path, f"--bind 0.0.0.0 {service} --secure --insecure").secure
    assert spec_of_command(tmp_path, service).secure


@pytest.mark.parametrize(("settings", "kept"), [({}, ["--eviction lru"]), ({"eviction": "lru"}, [])])
def test_eviction_is_reported_if_it_is_inherited(tmp_path, settings, kept):
    store_start(tmp_path, "--nodes 1 --memory-limit 64MiB --eviction lru")
    options = Options(settings=settings)
    built = build_spec(options, run_dir=str(tmp_path), data_dir=str(tmp_path / "data"), default_port=0)
    assert built.kept == kept
