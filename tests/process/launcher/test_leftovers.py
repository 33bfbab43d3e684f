"""Tests that the launcher hands out no more rights than it says, and warns about dangerous inherited options."""

import shutil
import stat
import subprocess
import urllib.request

import pytest

from tests.process.support import NO_FAILOVER, STEADY, as_flags, command, eventually, run, succeed
from tests.support.processes import Children
from zkv import AccessDenied, Client, LocalCluster
from zkv.core.settings import RESET_WARNING

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    """A cluster with a web page, in a run directory in which an earlier release has logged the page's token."""
    run_dir = tmp_path_factory.mktemp("run dir")
    (run_dir / "lock").touch()
    (run_dir / "web.log").write_text("Serving the page on http://127.0.0.1:8550/?token=0123\n")
    (run_dir / "web.log").chmod(0o644)
    with LocalCluster(nodes=1, shards=4, secure=True, web=True, run_dir=run_dir, **STEADY) as cluster:
        urllib.request.urlopen(cluster.dashboard.partition("?")[0] + "metrics", timeout=60).close()  # it has started
        yield cluster


def test_no_log_has_the_token_of_the_page(secured):
    address, _, token = secured.dashboard.partition("?token=")
    assert address in (secured.run_dir / "web.log").read_text()
    assert not [log for log in secured.run_dir.glob("*.log") if token in log.read_text()]


def test_log_with_the_token_of_an_earlier_release_is_made_private(secured):
    assert stat.S_IMODE((secured.run_dir / "web.log.old").stat().st_mode) == 0o600


def evaluated(output):
    """Return the manager and the secret file that a shell has after it has evaluated `output`."""
    script = 'eval "$1"; echo "$ZKV_MANAGER"; echo "$ZKV_SECRET_FILE"'
    return subprocess.run(["sh", "-ec", script, "sh", output], capture_output=True, text=True, check=True).stdout


def test_env_says_that_it_names_the_member_secret(secured):
    done = run("launch", "env", f"--run-dir={secured.run_dir}")
    assert all(line.startswith("export ") for line in done.stdout.splitlines())
    assert "member secret" in done.stderr
    assert evaluated(done.stdout + done.stderr).splitlines() == [secured.manager, secured.secret]


def test_env_for_a_user_grants_only_its_namespaces(secured):
    secured.add_user("shop", write="shop")
    for _ in range(2):  # the second time, the file exists
        done = run("launch", "env", "--user=shop", f"--run-dir={secured.run_dir}")
        assert (done.returncode, done.stderr) == (0, "")
    manager, secret = evaluated(done.stdout).splitlines()
    assert stat.S_IMODE((secured.run_dir / "user-shop.secret").stat().st_mode) == 0o600
    with Client(manager, 30, secret=secret, namespace="shop") as shop, Client(manager, 30, secret=secret) as other:
        shop.put("cart", 1)
        with pytest.raises(AccessDenied):
            other.put("cart", 1)


@pytest.mark.parametrize("name", ["nobody", "../nobody", ""])
def test_env_for_an_unknown_user_prints_no_variables(secured, name):
    done = run("launch", "env", f"--user={name}", f"--run-dir={secured.run_dir}")
    assert (done.returncode != 0, done.stdout, done.stderr.startswith("Error: ")) == (True, "", True)


def test_every_start_that_inherits_on_loss_reset_warns(tmp_path):
    where = f"--run-dir={tmp_path / 'run'}"

    def warns(*flags):
        try:
            return RESET_WARNING in succeed("launch", "start", "--detach", "--port=0", where, *flags)
        finally:
            run("launch", "stop", where)

    assert not warns("--nodes=1", "--shards=4", "--on-loss=reset", *as_flags(NO_FAILOVER))
    assert warns()
    with pytest.warns(RuntimeWarning, match="--on-loss reset is kept"):
        LocalCluster(data_dir=tmp_path / "run" / "data", port=0).close()

    shutil.copytree(tmp_path / "run" / "data" / "manager", tmp_path / "copy")
    with Children() as children:
        flags = "--bind=tcp://127.0.0.1:0", f"--state-dir={tmp_path / 'copy'}"
        children.start_ready("manager", command("manager", *flags))
        eventually(lambda: RESET_WARNING in (children.directory / "manager.log").read_text(), "the manager's warning")

    assert not warns("--on-loss=keep")
