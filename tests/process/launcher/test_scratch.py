"""`zkv scratch` gives a shell or a command a cluster of its own, and removes it however that shell or command ends."""

import fcntl
import os
import select
import shlex
import signal
import subprocess
import sys
import termios
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.process.support import STEADY, WAIT_S, as_flags, environment, eventually, gone, is_up
from zkv import LocalCluster
from zkv.launcher.files.rundir import RunDir
from zkv.runtime.inspection import all_pids

pytestmark = pytest.mark.process

SMALL = ("--nodes", "1", "--shards", "4", *as_flags(STEADY))
ZKV = shlex.join([sys.executable, "-m", "zkv"])
WAITS = ("--", "sh", "-c", "echo $ZKV_RUN_DIR $$; exec sleep 1000")


@pytest.fixture
def temporary(tmp_path):
    """The TMPDIR of `zkv scratch`."""
    path = tmp_path / "temporary files"
    path.mkdir()
    return path


@pytest.fixture
def variables(temporary, tmp_path):
    home = tmp_path / "home"
    home.mkdir(exist_ok=True)
    return {"TMPDIR": str(temporary), "HOME": str(home)}


def scratch(*arguments, typed="", directory=None, **variables):
    return subprocess.run(
        [sys.executable, "-P", "-m", "zkv", "scratch", *arguments],
        env=environment(**variables),
        cwd=directory,
        input=typed,
        capture_output=True,
        text=True,
        timeout=3 * WAIT_S,
        check=False,
    )


@contextmanager
def running(*arguments, **options):
    words = [sys.executable, "-P", "-m", "zkv", "scratch", *arguments]
    with subprocess.Popen(words, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def pids_of(run_dir):
    cluster = RunDir(Path(run_dir)).read()
    return [process["pid"] for process in (cluster["supervisor"], cluster["manager"], *cluster["nodes"])]


def parent_of(pid):
    with suppress(OSError):
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    return None


def is_empty(directory):
    return not any(directory.iterdir())


class Terminal:
    """The user's side of a terminal."""

    def __init__(self, controller):
        self.controller = controller
        self._unread = b""

    def type(self, text):
        os.write(self.controller, text.encode())

    def expect(self, text):
        while text.encode() not in self._unread:
            assert select.select([self.controller], [], [], 2 * WAIT_S)[0], self._unread
            self._unread += os.read(self.controller, 65536)
        before, _, self._unread = self._unread.partition(text.encode())
        return before.decode()


@contextmanager
def on_terminal(*arguments, **variables):
    controller, device = os.openpty()
    try:
        with running(
            *arguments,
            env=environment(TERM="dumb", **variables),
            stdin=device,
            stdout=device,
            stderr=device,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY),
        ) as process:
            yield process, Terminal(controller)
    finally:
        os.close(device)
        os.close(controller)


@pytest.mark.essential
def test_command_gets_a_cluster_its_directory_and_its_streams(variables, temporary, tmp_path):
    program = "import os, sys, zkv; print(zkv.Client().incr('a'), os.getcwd(), input(), sys.argv[1:]); sys.exit(7)"
    arguments = ["--nodes", "9", "--", "--put", "--help"]
    done = scratch(*SMALL, "--", sys.executable, "-c", program, *arguments, typed="hi", directory=tmp_path, **variables)
    assert (done.stdout, done.stderr, done.returncode) == (f"1 {tmp_path} hi {arguments}\n", "", 7)
    assert is_empty(temporary)
    assert is_empty(Path(variables["HOME"]))


@pytest.mark.essential
def test_users_own_cluster_and_backups_are_left_alone(variables, temporary, tmp_path):
    with LocalCluster(nodes=1, shards=4, secure=True) as own, own.client() as kv:
        kv.put("mine", "precious")
        named = {"ZKV_MANAGER": own.manager, "ZKV_RUN_DIR": str(own.run_dir), "ZKV_SECRET_FILE": own.secret}
        named |= {"ZKV_DATA_DIR": str(tmp_path / "data"), "ZKV_BACKUP_DIR": str(tmp_path / "backups")}
        startup = Path(variables["HOME"], ".bashrc")
        startup.write_text("".join(f"export {name}={shlex.quote(value)}\n" for name, value in named.items()))
        typed = f"ln -s {own.run_dir} linked; cp -al {own.run_dir} copied\n{ZKV} flush --all --yes; {ZKV} count"

        done = scratch(*SMALL, typed=typed, BASH_ENV=str(startup), **named, **variables)

        assert done.stdout.split()[-1] == "0", done
        assert kv.get("mine") == "precious"
        assert RunDir(own.run_dir).read()["phase"] == "running"
    assert not (tmp_path / "data").exists()
    assert not (tmp_path / "backups").exists()
    assert is_empty(temporary)


def test_command_that_removes_or_overwrites_the_variables_leaves_the_users_cluster_alone(variables):
    run_dir = Path(variables["HOME"], ".zkv", "default")
    with LocalCluster(1, shards=4, run_dir=run_dir) as own, own.client(timeout_s=WAIT_S) as kv:
        script = f"""
            env -i HOME="$HOME" {ZKV} incr visits && {ZKV} incr visits
            ZKV_MANAGER={own.manager} {ZKV} incr visits || echo refused
            ZKV_RUN_DIR={run_dir} {ZKV} stop || echo refused
            {ZKV} incr --manager {own.manager} named
        """
        finished = scratch(*SMALL, "--", "sh", "-c", script, **variables)
        assert finished.stdout.splitlines() == ["visits, 1", "visits, 2", "refused", "refused", "named, 1"]
        assert kv.keys() == ["named"]


def test_dotenv_file_cannot_fill_in_the_variables_and_settings_still_apply(variables):
    done = scratch("--no-start", "env", ZKV_SHARDS="4", ZKV_NODE_DATA_DIR="/data", **variables)
    found = dict(line.partition("=")[::2] for line in done.stdout.splitlines())
    assert {"ZKV_MANAGER", "ZKV_RUN_DIR", "ZKV_SECRET", "ZKV_SECRET_FILE", "ZKV_DATA_DIR"} <= found.keys()
    assert found["ZKV_SHARDS"] == "4"
    assert "ZKV_NODE_DATA_DIR" not in found


def test_inherited_redis_url_leads_nowhere_without_a_gateway(variables):
    done = scratch("--no-start", "printenv", "REDIS_URL", REDIS_URL="redis://localhost", ZKV_SHARD="4", **variables)
    assert done.stdout == "redis://127.0.0.1:1\n"
    assert "there is no scratch gateway" in done.stderr
    assert "did you mean ZKV_SHARDS" in done.stderr


def test_command_finds_zkv_without_an_activated_environment_and_inherits_descriptors(variables):
    line = f"{ZKV} scratch --no-start -- sh -c 'zkv --version; cat <&3' 3< <(echo inherited)"
    printed = subprocess.check_output(["bash", "-c", line], env=environment(PATH=os.defpath, **variables), text=True)
    assert printed.startswith("zkv, version")
    assert printed.endswith("inherited\n")


def test_redis_url_names_the_gateway(variables):
    program = "import os, redis; print(redis.Redis.from_url(os.environ['REDIS_URL']).incr('a'))"
    done = scratch(*SMALL, "--gateway", sys.executable, "-c", program, REDIS_URL="mine", **variables)
    assert done.stdout == "1\n", done


def test_shell_removes_restarted_and_further_clusters_and_its_jobs(variables, temporary):
    start = f"{ZKV} start --detach {shlex.join(SMALL)}"
    program = "import json, sys; print(json.load(sys.stdin)['supervisor']['pid'])"
    print_launcher = shlex.join([sys.executable, "-c", program])
    typed = f"""
        {ZKV} put color green > /dev/null && {ZKV} stop > /dev/null && {start} > /dev/null
        {ZKV} get color --raw; echo
        {start} --run-dir second/run > /dev/null
        (sleep 1000 & echo $!; wait) > job & until [ -s job ]; do sleep 0.1; done; cat job
        {print_launcher} < run/cluster.json
        {print_launcher} < second/run/cluster.json
        exit 4
    """
    done = scratch(*SMALL, "--secure", typed=typed, **variables)
    color, *pids = done.stdout.split()
    assert (color, len(pids), done.returncode) == ("green", 3, 4), done
    assert all(gone(int(pid)) for pid in pids)
    assert is_empty(temporary)


def test_shell_spares_the_jobs_of_the_shell_that_it_replaces(variables):
    line = f"sleep 1000 > /dev/null & echo $!; exec {ZKV} scratch --no-start < /dev/null"
    job = int(subprocess.check_output(["bash", "-c", line], env=environment(**variables)))
    assert is_up(job)
    os.kill(job, signal.SIGKILL)


def test_shell_spares_an_earlier_job_that_becomes_an_orphan(variables, tmp_path):
    """The job's parent exits once the scratch shell runs."""
    parent = "sh -c 'sleep 1000 > /dev/null & echo $! > job; until [ -e started ]; do sleep 0.05; done' &"
    line = f"{parent} export PARENT=$!; until [ -s job ]; do sleep 0.05; done; exec {ZKV} scratch --no-start"
    typed = f"cd {shlex.quote(str(tmp_path))}; touch started; while kill -0 $PARENT; do sleep 0.05; done"
    options = {"env": environment(**variables), "cwd": tmp_path, "timeout": WAIT_S}
    subprocess.run(["bash", "-c", line], input=typed.encode(), check=True, **options)
    job = int((tmp_path / "job").read_text())
    assert is_up(job)
    os.kill(job, signal.SIGKILL)


def test_pid_of_a_daemon_disappears_when_it_exits(variables):
    typed = "(sleep 0.2 & echo $! > pid); while kill -0 $(cat pid); do sleep 0.05; done; exit 4"
    assert scratch("--no-start", typed=typed, **variables).returncode == 4


def test_shell_on_a_terminal_survives_ctrl_c_and_leaves_the_users_files_alone(variables, temporary):
    history = Path(variables["HOME"], ".bash_history")
    history.write_text("true\n" * 2000)
    Path(variables["HOME"], ".bashrc").write_text("export ZKV_MANAGER=tcp://127.0.0.1:1\n")
    with on_terminal(*SMALL, **variables) as (process, terminal):
        assert "A scratch cluster of 1 node with 1 replica of each key is ready." in terminal.expect("(scratch) ")
        terminal.type("sh -c 'echo $((6 * 7)) started; exec sleep 1000'\n")
        terminal.expect("42 started")
        terminal.type("\x03")
        terminal.expect("(scratch) ")
        terminal.type("zkv incr visits\n")
        terminal.expect("visits, 1")
        terminal.type("suspend; export ZKV_MANAGER=db1\n")
        terminal.expect("(scratch, ZKV_MANAGER has changed) ")
        terminal.type("(sh -c 'echo $$ is wait\"\"ing; exec sleep 1000'; true) &\n")
        grandchild = int(terminal.expect(" is waiting\r").split()[-1])
        terminal.type("exit 5\n")
        assert process.wait(WAIT_S) == 5
    assert gone(grandchild)
    assert history.read_text() == "true\n" * 2000
    assert is_empty(temporary)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_signal_ends_the_shell_on_a_terminal_and_its_jobs(number, variables, temporary):
    with on_terminal("--no-start", **variables) as (process, terminal):
        terminal.expect("(scratch) ")
        terminal.type("""sh -c 'trap "" HUP; echo 0 $$ is wait""ing; exec sleep 1000' &\n""")
        job = int(terminal.expect(" is waiting").split()[-1])
        process.send_signal(number)
        assert process.wait(WAIT_S) == 128 + signal.SIGHUP
    assert gone(job)
    assert is_empty(temporary)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_signal_to_the_process_group_leaves_nothing(number, variables, temporary):
    with running(*SMALL, *WAITS, env=environment(**variables), stdout=subprocess.PIPE, text=True) as process:
        run_dir, _, child = process.stdout.readline().rpartition(" ")
        pids = [int(child), *pids_of(run_dir)]
        os.killpg(process.pid, number)
        assert process.wait(WAIT_S) == (-number if number == signal.SIGKILL else 128 + number)
    eventually(lambda: is_empty(temporary), "the removal")
    assert all(map(gone, pids))


@pytest.mark.parametrize("includes_cluster", [False, True])
def test_sigterm_to_every_process_leaves_nothing(includes_cluster, variables, temporary):
    """A service manager stops a unit in this way."""
    with running(*SMALL, *WAITS, env=environment(**variables), stdout=subprocess.PIPE, text=True) as process:
        cluster = pids_of(process.stdout.readline().rpartition(" ")[0])
        children = [pid for pid in all_pids() if parent_of(pid) == process.pid]
        assert len(children) == 2  # the remover and the command
        for pid in (*(cluster if includes_cluster else ()), *children, process.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        assert process.wait(WAIT_S) == 128 + signal.SIGTERM
    eventually(lambda: is_empty(temporary), "the removal")
    eventually(lambda: all(map(gone, cluster)), "the end of the cluster")


def test_command_that_survives_sigquit_keeps_its_cluster(variables):
    command = ("--", "sh", "-c", 'trap "" QUIT; echo ready; read line; zkv incr visits && exit 4')
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with running(*SMALL, *command, env=environment(**variables), **pipes) as process:
        process.stdout.readline()
        os.killpg(process.pid, signal.SIGQUIT)
        process.communicate(b"\n", WAIT_S)
    assert process.returncode == 4


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_signal_during_the_start_leaves_nothing(number, variables, temporary):
    with running(*SMALL, *WAITS, env=environment(**variables), stdout=subprocess.DEVNULL) as process:
        eventually(lambda: list(temporary.glob("*/run")), "the launcher's start")
        os.killpg(process.pid, number)
        assert process.wait(WAIT_S) != 0
    eventually(lambda: is_empty(temporary), "the removal")


@pytest.mark.slow
def test_launcher_that_does_not_answer_is_killed(variables, temporary):
    with running(*SMALL, *WAITS, env=environment(**variables), stdout=subprocess.PIPE, text=True) as process:
        pids = pids_of(process.stdout.readline().rpartition(" ")[0])
        os.kill(pids[0], signal.SIGSTOP)
        process.terminate()
        process.wait(WAIT_S)
    assert all(map(gone, pids))
    assert is_empty(temporary)


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        ("--nodes 1 --rep 3 -- echo ran", 2, "--replicas is 3"),
        ("--nodes many", 2, "'many' is not a valid integer"),
        ("--no-start --nodes 1", 2, "--nodes cannot be used with --no-start"),
        ("--no-start -- no-such-program", 127, "no-such-program cannot be run"),
        ("--no-start -- /", 126, "/ cannot be run"),
        ("--run-dir mine", 2, "--run-dir cannot be used here"),
        ("--data-dir=mine", 2, "--data-dir cannot be used here"),
        ("--restore", 2, "--restore cannot be used here"),
        ("--on slurm", 2, "--on cannot be used here"),
        ("--detach", 2, "--detach cannot be used here"),
        ("--print-logs", 2, "--print-logs cannot be used here"),
    ],
)
def test_mistake_is_explained_and_leaves_nothing(arguments, status, message, variables, temporary):
    done = scratch(*arguments.split(), **variables)
    assert (done.returncode, done.stdout) == (status, "")
    assert message in done.stderr
    assert "Traceback" not in done.stderr
    assert is_empty(temporary)


def test_missing_bash_is_explained(variables):
    done = scratch(PATH="/nowhere", **variables)
    assert done.returncode == 2
    assert "zkv scratch -- sh" in done.stderr
