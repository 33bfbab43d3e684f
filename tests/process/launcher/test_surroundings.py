"""zkv starts in a pod: on a new volume, after fsGroup, beside Services, and without a home or temporary files."""

import os
import re
import stat
import subprocess
import sys
import urllib.request
from contextlib import contextmanager

import pytest

from tests.process.support import STEADY, WAIT_S, as_flags, environment, eventually
from tests.support.processes import free_ports
from tests.support.servers import permissions

pytestmark = pytest.mark.process

GROUP = 54321
OTHER_USER = 54320
SMALL = ("--nodes=1", "--shards=1024", "--port=0", *as_flags(STEADY))
# The user stays root, who may own the interpreter, but has no capabilities and no entry in /etc/passwd.
POD = f"""
set -e
mount -t tmpfs -o mode=755 none /mnt
for volume in "$1"/*; do mkdir "/mnt/${{volume##*/}}"; mount --bind "$volume" "/mnt/${{volume##*/}}"; done
shift
mount --bind /dev/null /etc/passwd
mount --bind /dev/null /etc/nsswitch.conf
for place in /tmp /var/tmp; do mount --rbind $place $place; mount -o remount,bind,ro $place; done
mount -o remount,bind,ro /mnt
mount -o remount,bind,ro /
cd /mnt
exec setpriv --groups {GROUP} --bounding-set=-all --inh-caps=-all --securebits=+noroot "$@"
"""


def service_variables():
    variables = {}
    for name in ("zkv", "zkv-manager", "zkv-node", "zkv-gateway", "zkv-web", "zkv-manager-map"):
        of_service = {
            "SERVICE_HOST": "127.0.0.1",
            "SERVICE_PORT": "1",
            "PORT": "tcp://127.0.0.1:1",
            "PORT_1_TCP": "tcp://127.0.0.1:1",
            "PORT_1_TCP_ADDR": "127.0.0.1",
            "NAME": f"/app/{name}",
            "ENV_LANG": "C",
        }
        variables |= {f"{name.upper().replace('-', '_')}_{key}": value for key, value in of_service.items()}
    return variables


class Pod:
    """Runs commands that can write only to the volumes under /mnt, whose roots belong to another user."""

    def __init__(self, volumes):
        self.volumes = volumes
        self.variables = service_variables()
        for name in ("run", "data", "manager", "backups"):
            (volumes / name / "lost+found").mkdir(mode=0o700, parents=True)
            os.chown(volumes / name / "lost+found", OTHER_USER, OTHER_USER)
            os.chown(volumes / name, OTHER_USER, GROUP)
            (volumes / name).chmod(0o2775)

    def apply_fs_group(self):
        """Do what Kubernetes does at a mount, and let the files be those of an earlier user id."""
        for path in self.volumes.glob("*/**/*"):
            os.chown(path, OTHER_USER, GROUP)
            path.chmod(stat.S_IMODE(path.stat().st_mode) | (0o2770 if path.is_dir() else 0o660))

    def start(self, *arguments, **streams):
        inherited = {name: value for name, value in environment().items() if name not in ("HOME", "TMPDIR")}
        command = ["unshare", "--mount", "sh", "-c", POD, "sh", self.volumes, sys.executable, "-P", *arguments]
        return subprocess.Popen(command, env=inherited | self.variables, text=True, **streams)

    def python(self, *arguments):
        with self.start(*arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
            try:
                output = process.communicate(timeout=4 * WAIT_S)[0]
            finally:
                process.kill()
        return process.returncode, output

    def zkv(self, *arguments):
        status, output = self.python("-m", "zkv", *arguments)
        assert status == 0, output
        assert not re.search("Warning|is ignored|Traceback", output), output
        return output

    @contextmanager
    def cluster(self, *flags):
        self.variables["ZKV_RUN_DIR"] = "/mnt/run"
        try:
            yield self.zkv("start", "--detach", *SMALL, *flags)
        finally:
            self.python("-m", "zkv", "stop")

    @contextmanager
    def server(self, name, *flags):
        log = self.volumes.parent / f"{name}.log"
        flags += tuple(permissions(name, flags))
        with log.open("w") as output, self.start("-m", "zkv", name, *flags, stdout=output, stderr=output) as process:
            try:
                yield
            finally:
                process.terminate()
        assert not re.search("is ignored|Traceback", log.read_text())


@pytest.fixture
def pod(tmp_path):
    if os.geteuid() != 0 or sys.platform != "linux":
        pytest.skip("needs root on Linux")
    pod = Pod(tmp_path / "volumes")
    status, output = pod.python("-c", "")
    if status:
        pytest.skip(f"cannot mount: {output}")
    return pod


@pytest.mark.parametrize("flags", [(), ("--data-dir=/mnt/data",)], ids=["one volume", "two volumes"])
def test_cluster_keeps_its_data_on_volumes_whose_user_changes(pod, flags):
    with pod.cluster("--shards=4", "--secure", *flags):
        pod.zkv("put", "key", "value")
    for change in ((), ("--shards=8",), ("--memory-limit=64MiB", "--overflow=disk", "--shards=2")):
        pod.apply_fs_group()
        with pod.cluster(*change):
            assert "value" in pod.zkv("get", "key")
    pod.apply_fs_group()
    with pod.cluster("--fresh", *flags):
        assert pod.python("-m", "zkv", "get", "key")[0] == 1


def test_services_and_workers_need_no_home_and_no_temporary_directory(pod):
    redis = pytest.importorskip("redis")
    pytest.importorskip("nicegui")
    pod.variables["HOME"] = "/"
    with pod.cluster("--shards=4", "--web", "--gateway-port=0", "--backup-dir=/mnt/backups") as output:
        assert "~" not in output
        with redis.Redis.from_url(pod.zkv("env", "--gateway").strip(), socket_timeout=WAIT_S) as gateway:
            assert gateway.eval("return 7", 0) == 7
        with urllib.request.urlopen(re.search(r"http://\S+/", output)[0] + "metrics", timeout=2 * WAIT_S) as page:
            assert page.status == 200
        pod.zkv("status")
        pod.zkv("worker", "builtins:print", "--queue=jobs", "--burst")
        pod.zkv("admin", "backup", "--backup-dir=/mnt/manager")
        eventually(lambda: list((pod.volumes / "backups").glob("*Z*")), "a backup is written")
    pod.zkv("admin", "verify", "/mnt/run/data")
    for log in (pod.volumes / "run").glob("*.log"):
        assert "Traceback" not in log.read_text()


def test_manager_and_node_use_the_roots_of_volumes(pod):
    manager = f"tcp://127.0.0.1:{free_ports(1)[0]}"
    secret = "/mnt/run/secret"
    pod.zkv("admin", "secret", "new", secret)
    pod.variables |= {"ZKV_MANAGER": manager, "ZKV_SECRET_FILE": secret}
    settings = ("--nodes=1", "--replicas=1", "--shards=4", *as_flags(STEADY))
    for count in ("1", "2"):
        with (
            pod.server("manager", f"--bind={manager}", "--state-dir=/mnt/manager", *settings),
            pod.server("node", "--name=one", "--bind=tcp://127.0.0.1:0", "--data-dir=/mnt/data"),
        ):
            eventually(lambda: pod.python("-m", "zkv", "count")[0] == 0, "the cluster serves")
            assert pod.zkv("incr", "starts").split()[-1] == count
        pod.apply_fs_group()


@pytest.mark.parametrize("home", [None, "/", "/nonexistent", "/mnt/run/lost+found"])
def test_start_without_a_usable_home_names_the_option(pod, home):
    if home:
        pod.variables["HOME"] = home
    status, output = pod.python("-m", "zkv", "start", "--detach", *SMALL)
    assert (status, "--run-dir" in output) == (2, True), output


@pytest.mark.parametrize("option", ["--run-dir", "--data-dir", "--backup-dir"])
def test_tilde_without_a_home_is_refused(pod, option):
    pod.variables["ZKV_RUN_DIR"] = "/mnt/run"
    status, output = pod.python("-m", "zkv", "start", "--detach", *SMALL, f"{option}=~/zkv")
    assert (status, "no home directory" in output) == (2, True), output


def test_local_cluster_without_a_temporary_directory_names_the_argument(pod):
    output = pod.python("-c", "import zkv; zkv.LocalCluster(1)")[1]
    assert re.search("LaunchError: .*run_dir", output)
