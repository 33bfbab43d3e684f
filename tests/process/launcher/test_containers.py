"""The files in launch/containers, as far as they can be checked without an engine. tests/containers runs them."""

import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.process.support import WAIT_S, environment, succeed
from zkv.cli.commands.start import start
from zkv.launcher import layout
from zkv.launcher.files.datadir import SECURE_MARKER, SPEC_FILE
from zkv.launcher.spec import ClusterSpec
from zkv.runtime.transport.secret import CLIENT, SecretText, read_secrets

pytestmark = pytest.mark.essential

ROOT = Path(__file__).parents[3]
FOLDER = ROOT / "launch" / "containers"


@pytest.fixture
def mount(tmp_path):
    """Return a function that says which directory of the host is mounted at `tmp_path`."""

    def mount(source):
        volume = f"31 30 8:1 {source} {tmp_path} rw - ext4 /dev/sda1 rw\n" if source else ""
        (tmp_path / "mountinfo").write_text(f"30 20 0:40 / / rw - overlay overlay rw\n{volume}")

    mount("/var/lib/docker/volumes/zkv-data/_data")
    return mount


@pytest.fixture
def options(tmp_path, monkeypatch, mount):
    """Return a function that gives the entry point arguments and variables, and returns what `zkv start` gets."""
    start_arguments = runpy.run_path(str(FOLDER / "entrypoint.py"))["start_arguments"]
    start_arguments.__globals__.update(MOUNTS=tmp_path / "mountinfo", CLIENT_DIR=str(tmp_path / "client"))
    (tmp_path / "client").mkdir()
    monkeypatch.setattr(os.path, "ismount", lambda path: path == str(tmp_path / "client"))

    def options(*arguments, **variables):
        monkeypatch.setattr(os, "environ", {"ZKV_RUN_DIR": str(tmp_path / "run"), **variables})
        return start.make_context("start", start_arguments(list(arguments))).params

    return options


def test_defaults_are_one_node_and_fixed_ports(options):
    expected = {"nodes": 1, "shards": None, "bind": "0.0.0.0", "respawn": True, "print_logs": True, "secret": None}
    expected |= {"port": 5550, "heartbeat_port": 5551, "map_port": 5552, "port_range": "5560-5599"}
    expected |= {"gateway_port": 6379, "gateway_hold": "always"}
    given = options(ZKV_INSECURE="1", ZKV_NODES="")
    assert {name: given[name] for name in expected} == expected


@pytest.mark.parametrize(
    ("arguments", "variables", "name", "value"),
    [
        (["--nodes", "3"], {}, "nodes", 3),
        ([], {"ZKV_NODES": "3"}, "nodes", 3),
        ([], {"ZKV_SHARDS": "16"}, "shards", 16),
        ([], {"ZKV_BIND": "::"}, "bind", "::"),
        ([], {"ZKV_GATEWAY_HOLD": "never"}, "gateway_hold", "never"),
        ([], {"ZKV_GATEWAY_NAMESPACE": "shop"}, "gateway_namespace", "shop"),
        (["--gateway-hold=always"], {"ZKV_GATEWAY_HOLD": "never"}, "gateway_hold", "always"),
        (["--gateway-namespace=own"], {"ZKV_GATEWAY_NAMESPACE": "shop"}, "gateway_namespace", "own"),
        (["--no-gateway"], {}, "gateway_port", None),
        (["--no-respawn"], {}, "respawn", False),
        (["--shard-map=map.json"], {}, "nodes", None),
    ],
)
def test_flags_and_variables_override_the_defaults(options, arguments, variables, name, value):
    assert options("--insecure", *arguments, **variables)[name] == value


def test_stored_cluster_keeps_its_size(options, tmp_path):
    (tmp_path / "run" / "data").mkdir(parents=True)
    (tmp_path / "run" / "data" / SPEC_FILE).write_text("{}")
    assert options("--insecure")["nodes"] is None
    assert options("--insecure", "--fresh")["nodes"] == 1


def test_fresh_that_stays_in_the_command_applies_only_to_the_first_start(options, tmp_path, capsys):
    assert options("--fresh")["fresh"]
    (tmp_path / "run" / "data" / SPEC_FILE).write_text("{}")
    for _ in range(2):
        repeated = options("--fresh")
        assert (repeated["fresh"], repeated["nodes"]) == (False, None)
        assert "--fresh is ignored" in capsys.readouterr().err
    options()
    assert options("--fresh")["fresh"]


@pytest.mark.parametrize("variables", [{}, {"ZKV_INSECURE": "0"}, {"ZKV_INSECURE": "", "ZKV_SECRET": ""}])
def test_first_start_creates_a_secret_and_shares_only_that_of_the_clients(options, tmp_path, variables, capsys):
    given = options(**variables)
    assert (given["insecure"], given["gateway"], given["durability"]) == (False, False, "disk")
    (member,) = read_secrets(given["secret"], of_member=True)
    shared = tmp_path / "client" / "secret"
    assert read_secrets(str(shared)) == (member.for_role(CLIENT),)
    assert [path.stat().st_mode & 0o777 for path in (Path(given["secret"]), shared)] == [0o600, 0o640]
    assert read_secrets(options(**variables)["secret"]) == (member,)
    assert "zkv1" not in "".join(capsys.readouterr())


def test_secret_that_the_launcher_has_generated_is_kept(options, tmp_path):
    (tmp_path / "run" / "data").mkdir(parents=True)
    succeed("admin", "secret", "new", str(tmp_path / "run" / "data" / "secret"))
    assert options("--secure")["secret"] == str(tmp_path / "run" / "data" / "secret")


def test_gateway_with_passwords_in_clear_text_must_be_permitted(options):
    permitted = options("--secure", "--insecure")
    assert (permitted["gateway_port"], bool(permitted["secret"])) == (6379, True)
    asked_for = options(ZKV_GATEWAY_NAMESPACE="shop")  # `zkv start` refuses this
    assert (asked_for["gateway_port"], asked_for["insecure"]) == (6379, False)


@pytest.mark.parametrize("source", [None, f"/var/lib/docker/volumes/{64 * 'a'}/_data"], ids=["none", "anonymous"])
def test_new_cluster_without_a_lasting_volume_is_refused(options, mount, tmp_path, source, capsys):
    mount(source)
    with pytest.raises(SystemExit, match="2"):
        options()
    assert "--volume" in capsys.readouterr().err
    assert options(ZKV_DURABILITY="none")["durability"] == "none"
    (tmp_path / "run" / "data").mkdir()
    (tmp_path / "run" / "data" / SPEC_FILE).write_text("{}")
    assert options()["secret"], "existing data is still served"


def test_empty_volume_beside_the_secret_of_an_earlier_cluster_is_refused(options, tmp_path):
    os.remove(options()["secret"])
    shutil.rmtree(tmp_path / "run")
    for _ in range(2):
        with pytest.raises(SystemExit, match="2"):
            options()
    (tmp_path / "client" / "secret").unlink()
    assert options()["secret"]


def test_missing_secret_of_existing_data_is_not_replaced(options, tmp_path, capsys):
    secret = Path(options()["secret"])
    (tmp_path / "run" / "data").mkdir()
    (tmp_path / "run" / "data" / SECURE_MARKER).touch()
    secret.unlink()
    with pytest.raises(SystemExit, match="2"):
        options()
    assert f"zkv admin secret new {secret}" in capsys.readouterr().err
    assert not secret.exists()
    assert options("--fresh")["secret"] == str(secret)


def test_run_directory_that_other_commands_would_not_know_is_refused(options, tmp_path, capsys):
    with pytest.raises(SystemExit, match="2"):
        options("--insecure", "--run-dir", str(tmp_path / "other"))
    assert "ZKV_RUN_DIR" in capsys.readouterr().err


def test_printed_member_secret_is_stored_and_any_other_text_is_refused(options, capsys):
    member = succeed("admin", "secret", "new", "-").strip()
    client = succeed("admin", "secret", "client", "-", ZKV_SECRET=member).strip()
    assert read_secrets(SecretText(client))[0] == read_secrets(SecretText(member))[0].for_role(CLIENT)
    assert read_secrets(options(ZKV_SECRET=member)["secret"]) == read_secrets(SecretText(member))
    for text in (client, "hunter2"):
        with pytest.raises(SystemExit, match="2"):
            options(ZKV_SECRET=text, ZKV_INSECURE="1")
        assert text not in capsys.readouterr().err


def test_entry_point_of_a_windows_checkout_runs_other_commands_without_the_defaults(tmp_path):
    script = tmp_path / "entrypoint.py"
    script.write_text((FOLDER / "entrypoint.py").read_text(), newline="\r\n")

    def run(*arguments):
        command = [sys.executable, script, *arguments]
        return subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=WAIT_S)

    assert not re.search("^ZKV_", run(shutil.which("env")).stdout, re.MULTILINE)
    assert run("sh", "-c", "exit 7").returncode == 7
    assert run("no-such-command").returncode == 127
    assert run("--help").returncode == 0


@pytest.mark.parametrize("name", ["compose.yaml", "compose.cluster.yaml"])
def test_ports_are_published_only_on_loopback(name):
    sections = re.findall(r"ports:(.*\n(?: +[-#] .*\n)*)", (FOLDER / name).read_text())
    mappings = re.findall(r"[\d.:-]*\d", re.sub("#.*", "", "".join(sections)))
    assert mappings
    assert all(re.fullmatch(r"127\.0\.0\.1:([\d-]+):\1", mapping) for mapping in mappings)


@pytest.mark.extended
def test_compose_stops_the_manager_before_the_nodes_and_keeps_the_projects_apart():
    import yaml

    single = yaml.safe_load((FOLDER / "compose.yaml").read_text())
    cluster = yaml.safe_load((FOLDER / "compose.cluster.yaml").read_text())
    assert single["name"] != cluster["name"]
    services = cluster["services"]
    assert set(services["manager"]["depends_on"]) == {name for name in services if name.startswith("node")}


@pytest.mark.extended
@pytest.mark.parametrize(
    "file", [*FOLDER.glob("*.yaml"), ROOT / "examples/shop/compose.yaml"], ids=lambda file: file.name
)
def test_no_service_that_starts_by_default_is_insecure(file):
    import yaml

    services = yaml.safe_load(file.read_text())["services"].values()
    assert "insecure" not in str([service for service in services if "profiles" not in service]).lower()


@pytest.mark.extended
def test_each_health_check_of_the_shop_has_a_start_period():
    """Without one, `up --wait` can report a service as unhealthy while it starts."""
    import yaml

    services = yaml.safe_load((ROOT / "examples/shop/compose.yaml").read_text())["services"]
    checks = [service.get("healthcheck", {}) for service in services.values()]
    own_checks = [check for check in checks if "test" in check]
    assert own_checks
    assert all("start_period" in check for check in own_checks)


@pytest.mark.extended
@pytest.mark.default_layout
def test_manager_of_the_compose_file_gets_the_layout_that_a_launcher_would_choose():
    import yaml

    services = yaml.safe_load((FOLDER / "compose.cluster.yaml").read_text())["services"]
    given = dict(re.findall(r"--(nodes|replicas|shards|joint-shards) (\w+)", services["manager"]["command"]))
    assert int(given["nodes"]) == sum(name.startswith("node") for name in services)
    assert layout.gets_joint_shards(ClusterSpec("/run", int(given["nodes"]), int(given["replicas"])))
    assert (given["joint-shards"], given.get("shards")) == ("auto", None)
