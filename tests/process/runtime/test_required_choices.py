"""A node or manager refuses to start without a place for its data, or without a secret for stored data."""

import pytest
from click.testing import CliRunner

from zkv.cli import manager, node
from zkv.runtime.parent_process import LOG_FILE_ENV

pytestmark = pytest.mark.every_commit

NODE = "--name=a", "--manager=tcp://127.0.0.1:1"


@pytest.fixture(autouse=True)
def started(monkeypatch, tmp_path):
    """The settings of the servers that would have started."""
    configs = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "used").mkdir()
    (tmp_path / "used" / "lock").touch()
    monkeypatch.setattr("zkv.runtime.node.server.run", configs.append)
    monkeypatch.setattr("zkv.runtime.manager.server.run", configs.append)
    monkeypatch.setattr("zkv.runtime.logs.process.start_logging", lambda options: None)
    return configs


@pytest.mark.parametrize(
    ("server", "flags", "advice"),
    [
        (node, NODE, "--data-dir DIR, or --in-memory"),
        (node, (*NODE, "--data-dir="), "--data-dir DIR, or --in-memory"),
        (node, (*NODE, "--data-dir=data", "--in-memory", "--insecure"), "only one of them"),
        (node, (*NODE, "--data-dir=used"), "zkv admin secret new"),
        (manager, ("--state-dir=state", "--bind=tcp://0.0.0.0:0"), "--secret"),
        (manager, ("--state-dir=used",), "zkv admin secret new"),
        (manager, ("--state=etcd://127.0.0.1:1/shop",), "zkv admin secret new"),
    ],
)
def test_server_refuses_an_unsafe_start_and_names_the_way_forward(started, server, flags, advice):
    result = CliRunner().invoke(server.main, flags)
    assert (result.exit_code, started) == (2, [])
    assert advice in result.stderr


@pytest.mark.parametrize(
    ("server", "flags", "variables"),
    [
        (node, (*NODE, "--in-memory"), {}),
        (node, NODE, {"ZKV_NODE_IN_MEMORY": "1"}),
        (node, (*NODE, "--data-dir=data", "--secret=file"), {}),
        (node, (*NODE, "--data-dir=data"), {"ZKV_INSECURE": "1"}),
        (manager, ("--in-memory",), {}),
        (manager, ("--state-dir=state", "--insecure"), {}),
        (manager, ("--state-dir=state",), {"ZKV_SECRET_FILE": "file"}),
    ],
)
def test_server_starts_once_the_user_has_chosen(started, server, flags, variables):
    result = CliRunner(env=variables).invoke(server.main, flags)
    assert (result.exit_code, len(started)) == (0, 1), result.stderr


def test_new_servers_on_loopback_share_the_secret_of_the_account_and_keep_it(started, tmp_path):
    secret = tmp_path / ".local/share/zkv/secret"
    contents = set()
    for _ in range(2):
        assert CliRunner().invoke(node.main, (*NODE, "--data-dir=data")).exit_code == 0
        assert CliRunner().invoke(manager.main, ["--state-dir=manager"]).exit_code == 0
        contents.add(secret.read_text())
        for name in ("data", "manager"):
            (tmp_path / name / "lock").touch()
    assert [config.secret for config in started] == [str(secret)] * 4
    assert (len(contents), secret.stat().st_mode & 0o777) == (1, 0o600)


@pytest.mark.parametrize(("server", "flags"), [(node, (*NODE, "--data-dir=data")), (manager, ("--state-dir=manager",))])
def test_server_does_not_replace_the_lost_secret_of_the_account(started, tmp_path, server, flags):
    secret = tmp_path / ".local/share/zkv/secret"
    assert CliRunner().invoke(server.main, flags).exit_code == 0
    secret.unlink()
    assert (CliRunner().invoke(server.main, flags).exit_code, len(started)) == (2, 1)
    assert not secret.exists()


def test_manager_refuses_to_send_the_password_of_etcd_in_clear_text(started):
    flags = ["--state=etcd://etcd.invalid:2379/shop", "--secret=file"]
    runner = CliRunner(env={"ETCDCTL_USER": "zkv:password"})
    assert (runner.invoke(manager.main, flags).exit_code, started) == (2, [])
    assert (runner.invoke(manager.main, [*flags, "--insecure"]).exit_code, len(started)) == (0, 1)


@pytest.mark.parametrize(("server", "flags"), [(node, NODE), (manager, ("--state-dir=used",))])
def test_start_by_a_launcher_implies_no_choice(started, server, flags):
    result = CliRunner(env={LOG_FILE_ENV: "server1.log"}).invoke(server.main, flags)
    assert (result.exit_code, started) == (2, [])
