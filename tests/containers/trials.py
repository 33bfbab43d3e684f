"""Run the image and the Compose files, and disturb their containers beside an application that writes.

Only `make test-containers` runs this file. Its process stands for the host, which reaches only published ports.
"""

import json
import os
import re
import signal
import socket
import time
from contextlib import contextmanager
from pathlib import Path
from urllib.request import HTTPCookieProcessor, ProxyHandler, Request, build_opener
from uuid import uuid4

import pytest
import redis
import yaml

from tests.containers.tools import (
    LIMIT_S,
    ROOT,
    Application,
    Project,
    inspect,
    is_healthy,
    manual_blocks,
    manual_commands,
    podman,
    run,
    wait_until,
    wait_until_healthy,
)
from zkv import AccessDenied, Client, SecretText

NODES = ("node1", "node2", "node3")
SERVERS = (*NODES, "manager", "gateway")
PORTS = [f"--publish=127.0.0.1:{ports}:{ports}" for ports in ("5550-5552", "5560-5565", "6379", "8550")]
CONFINED = ("--user=54321:54321", "--passwd=false", "--read-only", "--read-only-tmpfs=false", "--cap-drop=all")
"""Unlike Docker, podman would add the user to /etc/passwd, and mount a writable /tmp."""
APPLICATION = ("--user=1234:1234", "--group-add=10001", "--env=ZKV_SECRET_FILE=/zkv/secret")
SINGLE_APPLICATION = (
    *APPLICATION,
    "--volume=zkv_zkv-client:/zkv:ro",
    "--env=ZKV_MANAGER=zkv:5550",
    "--env=GATEWAY=zkv",
)
CLUSTER_APPLICATION = (
    *APPLICATION,
    "--volume=zkv-cluster_client:/zkv:ro",
    "--env=ZKV_MANAGER=manager:5550",
    "--env=GATEWAY=gateway",
)


@pytest.fixture(autouse=True)
def empty_engine(request, monkeypatch):
    """Remove what a trial has created. If it has failed, print the containers' logs first."""
    assert os.environ.get("ENGINE_DIR"), "run this file with `make test-containers`"
    monkeypatch.setenv("COMPOSE_PROFILES", "clear-text-gateway")
    failures = request.session.testsfailed
    yield
    if request.session.testsfailed > failures:
        for name in podman("ps", "--all", "--format={{.Names}}").split():
            logs = run("podman", "logs", "--tail=60", name, status=None)
            print(f"\n--- {name}\n{logs.stdout}{logs.stderr}")
    podman("rm", "--all", "--force", "--time=0")
    podman("volume", "prune", "--force")
    podman("network", "prune", "--force")


def with_lasting_network(directory, services=()):
    """Return a Compose file whose network outlasts `down`, so that an application can keep running.

    It also covers the writable /tmp that podman gives to the read-only `services`.
    """
    podman("network", "create", "lasting")
    (directory / "empty").mkdir()
    mounts = [f"{directory}/empty:{path}:ro" for path in ("/tmp", "/var/tmp")]
    override = {"networks": {"default": {"name": "lasting", "external": True}}}
    override["services"] = {service: {"volumes": mounts} for service in services}
    (directory / "override.json").write_text(json.dumps(override))
    return directory / "override.json"


def start(*options, arguments=()):
    """Create the container `server` anew on the volume `data`, and wait until it is healthy."""
    podman("rm", "--force", "--ignore", "--time=0", "server")
    podman("run", "--detach", "--name=server", "--volume=data:/data", *CONFINED, *PORTS, *options, "zkv", *arguments)
    wait_until_healthy("server")


def stop(container):
    podman("stop", container)
    assert inspect(container)["State"]["ExitCode"] == 0


def status_in(container):
    return json.loads(podman("exec", container, "zkv", "status", "--json"))


@contextmanager
def hung(container):
    """Stop the main process of a container, and wait until the engine calls it unhealthy."""
    pid = inspect(container)["State"]["Pid"]
    assert pid > 1
    os.kill(pid, signal.SIGSTOP)
    wait_until(
        lambda: not is_healthy(container) and inspect(container)["State"]["Health"]["Status"] == "unhealthy",
        f"{container} is unhealthy",
    )
    yield
    os.kill(pid, signal.SIGCONT)
    wait_until_healthy(container)


def test_image_has_bytecode_and_no_sources_of_the_build():
    sizes = {name: inspect(name)["Size"] / 1e6 for name in ("zkv", "base")}
    print(f"\nthe image has {sizes['zkv']:.0f} MB, of which the base has {sizes['base']:.0f} MB", end=" ")
    script = """
import grpc, lupa, nicegui, os, sys, uvloop, zkv.cli.node
print([name for name, module in sys.modules.items() if not os.path.exists(vars(module).get("__cached__") or "/")
       and module.__spec__.origin != "frozen"])
print([path for path in ("/source", "/installed", "/root/.cache") if os.path.exists(path)])
"""
    assert podman("run", "--rm", *CONFINED, "--user=0", "zkv", "python", "-c", script) == "[]\n[]"


def test_image_has_the_legacy_time_zones():
    script = """
import datetime, time, zoneinfo
print(datetime.datetime(2020, 1, 1, tzinfo=zoneinfo.ZoneInfo("US/Eastern")).tzname(), time.tzname[0])
"""
    assert podman("run", "--rm", "--env=TZ=US/Pacific", "zkv", "python", "-c", script) == "EST PST"


@pytest.mark.parametrize("command", ["node --name node1 --data-dir /data/node", "manager --state-dir=state"])
def test_server_refuses_a_new_directory_without_a_volume(command):
    assert "no volume is mounted" in run("podman", "run", "--rm", "zkv", "zkv", *command.split(), status=2).stderr


def test_image_refuses_to_start_without_a_volume_unless_it_keeps_no_data():
    assert "--volume" in run("podman", "run", "--rm", "zkv", status=2).stderr
    in_memory = (*CONFINED, "--env=ZKV_DURABILITY=none")
    assert "--tmpfs /data" in run("podman", "run", "--rm", *in_memory, "zkv", status=2).stderr
    podman("run", "--detach", "--name=server", *in_memory, "--tmpfs=/data", "zkv")
    wait_until_healthy("server")
    podman("exec", "server", "zkv", "put", "greeting", "hello")


def test_image_without_options_has_a_secret_and_no_gateway_until_that_is_permitted():
    start()
    password = podman("exec", "server", "zkv", "admin", "secret", "client", "-")
    with Client("localhost:5550", secret=SecretText(password), timeout_s=60) as kv:
        kv.put("key", 1)
    with pytest.raises(AccessDenied), Client("localhost:5550", timeout_s=60) as kv:
        kv.get("key")
    with pytest.raises(redis.ConnectionError), redis.Redis("127.0.0.1", password=password, retry=None) as gateway:
        gateway.ping()
    stop("server")
    for option in ("--gateway", "--web"):
        refusal = run("podman", "run", "--rm", "--volume=data:/data", *CONFINED, "zkv", option, status=2)
        assert "pass both --secure and --insecure" in refusal.stderr

    start(arguments=["--secure", "--insecure", "--web"])
    with redis.Redis("127.0.0.1", password=password, socket_timeout=LIMIT_S) as gateway:
        assert gateway.ping()
    token = podman("exec", "server", "zkv", "admin", "secret", "token")
    logs = run("podman", "logs", "server")
    assert not any(text in logs.stdout + logs.stderr for text in (token, password.rpartition(".")[2]))


def test_health_check_takes_less_than_one_percent_of_a_core():
    start()
    check = inspect("server")["Config"]["Healthcheck"]
    runs = 20
    script = f"""
import os, subprocess
for _ in range({runs}):
    subprocess.run({check["Test"][1:]}, check=True, stdout=subprocess.DEVNULL)
print(os.times().children_user + os.times().children_system)
"""
    share = float(podman("exec", "server", "python", "-c", script)) / runs / (check["Interval"] / 1e9)
    print(f"\nthe check takes {share:.2%} of a core", end=" ")
    assert share < 0.01


def test_directory_of_another_user_is_refused_with_advice(tmp_path):
    assert "--user" in run("podman", "run", "--rm", f"--volume={tmp_path}:/data", "zkv", "--insecure", status=2).stderr


def test_volume_that_cannot_hold_a_socket_is_refused_with_advice(tmp_path):
    profile = {"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["bind"], "action": "SCMP_ACT_ERRNO"}]}
    (tmp_path / "profile.json").write_text(json.dumps(profile))  # `bind` fails with EPERM, as on a shared folder
    options = ("--volume=data:/data", f"--security-opt=seccomp={tmp_path}/profile.json")
    refusal = run("podman", "run", "--rm", *options, "zkv", status=2).stderr
    assert "cannot hold a Unix socket" in refusal
    assert "named volume" in refusal


def test_any_user_on_a_read_only_root_resumes_its_data_after_a_kill():
    start("--env=ZKV_INSECURE=1")
    podman("exec", "server", "zkv", "put", "greeting", "hello")
    status = status_in("server")
    assert (len(status["nodes"]), status["shards"], status["joint"]) == (1, 1024, True)
    logs = podman("logs", "server")  # only the standard output
    assert "manager listening on" in logs
    assert "server1 (boot" in logs

    start("--env=ZKV_INSECURE=1", "--env=ZKV_NODES=3", arguments=["--web"])
    wait_until(lambda: len(status_in("server")["nodes"]) == 3, "three nodes have joined")
    with Client("localhost:5550", timeout_s=60) as kv:
        assert kv.get("greeting") == "hello"
    with build_opener(ProxyHandler({})).open("http://127.0.0.1:8550/metrics", timeout=LIMIT_S) as reply:
        assert b"zkv_" in reply.read()
    stop("server")


@pytest.mark.parametrize("way", ["text", "file", "generated"])
def test_secret_protects_both_kinds_of_clients(way, tmp_path):
    secret = podman("run", "--rm", "zkv", "zkv", "admin", "secret", "new", "-")
    file = tmp_path / "secret"
    file.write_text(secret)
    file.chmod(0o600)
    os.chown(file, 54321, 54321)
    if way == "text":
        start(f"--env=ZKV_SECRET={secret}", arguments=["--insecure"])
    elif way == "file":
        start(f"--volume={file}:/secret/file:ro", "--env=ZKV_SECRET_FILE=/secret/file", arguments=["--insecure"])
    else:
        start(arguments=["--secure", "--insecure"])

    password = podman("exec", "server", "zkv", "admin", "secret", "client", "-")
    with Client("localhost:5550", secret=SecretText(password), timeout_s=60) as kv:
        kv.put("key", 1)
    with pytest.raises(AccessDenied), Client("localhost:5550", timeout_s=60) as kv:
        kv.get("key")
    with redis.Redis("127.0.0.1", password=password, socket_timeout=LIMIT_S) as gateway:
        assert gateway.set("key", 1)
    with pytest.raises(redis.AuthenticationError), redis.Redis("127.0.0.1", socket_timeout=LIMIT_S) as gateway:
        gateway.get("key")
    logs = run("podman", "logs", "server")
    assert secret.rpartition(".")[2] not in logs.stdout + logs.stderr
    stop("server")


def test_advised_commands_give_a_reachable_cluster_and_keep_its_data_at_later_restarts():
    def check_restart(value):
        with Client("localhost:5550", timeout_s=60) as kv:
            kv.put("key", value)
            podman("kill", "server")
            podman("start", "server")
            wait_until_healthy("server")
            assert kv.get("key") == value
        stop("server")

    start("--env=ZKV_INSECURE=1")
    podman("exec", "server", "zkv", "put", "key", "original")
    stop("server")
    once = ("podman", "run", "--rm", "--volume=data:/data", "--env=ZKV_INSECURE=1", *CONFINED, "zkv")
    run(*once, "sh", "-c", "mv run original && cp -a original run")
    advice = re.search("`(.*?--restore.*?)`", run(*once, status=2).stderr)[1]
    start("--env=ZKV_INSECURE=1", arguments=advice.split())
    assert "original" in podman("exec", "server", "zkv", "get", "key")
    check_restart("restored")

    start("--env=ZKV_INSECURE=1", arguments=["zkv", "start", "--detach", "--fresh"])
    with Client("localhost:5550", timeout_s=60) as kv:
        assert kv.get("key") is None
    check_restart("fresh")


@pytest.mark.parametrize("delay_s", [0, 0.3, 0.8])
def test_stop_during_the_start_exits_with_0(delay_s):
    podman("run", "--detach", "--name=server", "--volume=data:/data", *CONFINED, "zkv", "--insecure")
    status = Path(f"/proc/{inspect('server')['State']['Pid']}/status")

    def handles_sigterm():
        fields = dict(line.split(":", 1) for line in status.read_text().splitlines())
        return int(fields["SigCgt"], 16) & (1 << (signal.SIGTERM - 1))

    wait_until(handles_sigterm, "Python has started")
    time.sleep(delay_s)
    stop("server")
    start("--env=ZKV_INSECURE=1")


def test_single_service_serves_the_host_and_loses_no_write(tmp_path):
    (tmp_path / "gateway.json").write_text(json.dumps({"services": {"zkv": {"command": "--secure --insecure"}}}))
    compose = Project("zkv", "compose.yaml", with_lasting_network(tmp_path), tmp_path / "gateway.json")
    compose.timed("up", "--wait")
    address = inspect(compose.container("zkv"))["NetworkSettings"]["Networks"]["lasting"]["IPAddress"]
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((address, 5550), LIMIT_S)

    password = compose("exec", "-T", "zkv", "cat", "/client/secret").strip()
    application = Application(tmp_path, "--network=lasting", *SINGLE_APPLICATION)
    with application.writing(), Client(secret=SecretText(password), timeout_s=60) as kv:
        for disturbance in ("restart", "kill", "down"):
            kv.put(disturbance, "before")
            compose(disturbance)
            compose("up", "--wait")
            application.wait_for_writes()
            assert kv.get(disturbance) == "before"
    application.assert_nothing_is_lost()
    with redis.Redis("127.0.0.1", password=password, socket_timeout=LIMIT_S) as gateway:
        assert gateway.eval("return redis.call('GET', KEYS[1])", 1, "key:1") == b"1"
    compose.stop()

    compose("down")
    podman("volume", "rm", "zkv_zkv-data")
    volumes = "--volume=zkv_zkv-data:/data", "--volume=zkv_zkv-client:/client"
    assert "earlier cluster" in run("podman", "run", "--rm", *volumes, "zkv", status=2).stderr


def test_cluster_loses_no_write_when_its_services_restart_or_crash(tmp_path):
    compose = Project("zkv-cluster", "compose.cluster.yaml", with_lasting_network(tmp_path, (*SERVERS, "secret")))
    compose.timed("up", "--wait")
    application = Application(tmp_path, "--network=lasting", *CLUSTER_APPLICATION)

    def wait_for_recovery(service):
        wait_until_healthy(compose.container(service))
        application.wait_for_writes()
        ready = ("podman", "exec", compose.container("manager"), "zkv", "admin", "ready")
        wait_until(lambda: run(*ready, status=None).returncode == 0, "all replicas are in sync")

    with application.writing():
        for service in SERVERS:
            compose("restart", "--no-deps", service)
            wait_for_recovery(service)
        for service in SERVERS:
            container = compose.container(service)
            pid = inspect(container)["State"]["Pid"]
            assert pid > 1
            print(f"\n{time.strftime('%X')} SIGKILL for {service}", end=" ", flush=True)
            os.kill(pid, signal.SIGKILL)  # after `compose kill`, the restart policy would not apply
            wait_until(lambda name=container, pid=pid: inspect(name)["State"]["Pid"] not in (0, pid), "it is restarted")
            wait_for_recovery(service)
        for disturbance in ("kill", "down"):
            compose(disturbance)
            compose("up", "--wait")
            wait_for_recovery("manager")
    application.assert_nothing_is_lost()

    password = compose("exec", "-T", "manager", "zkv", "admin", "secret", "client", "-").strip()
    with redis.Redis("127.0.0.1", password=password, socket_timeout=LIMIT_S) as gateway:
        assert gateway.get("key:1") == b"1"
    with pytest.raises(redis.AuthenticationError), redis.Redis("127.0.0.1", socket_timeout=LIMIT_S) as gateway:
        gateway.get("key:1")
    run(
        "podman",
        "run",
        "--rm",
        "--network=lasting",
        *CLUSTER_APPLICATION,
        "zkv",
        "zkv",
        "admin",
        "rebalance",
        status=77,
    )
    compose.stop()


def test_cluster_survives_the_loss_of_any_one_volume_after_down(tmp_path):
    compose = Project("zkv-cluster", "compose.cluster.yaml")
    compose("up", "--wait")
    application = Application(tmp_path, "--network=zkv-cluster_default", *CLUSTER_APPLICATION)
    with application.writing():
        application.wait_for_writes()
    volumes = compose("config", "--volumes").split()
    assert set(volumes) > set(NODES)
    for volume in sorted(volumes):
        compose("down")
        podman("volume", "rm", f"zkv-cluster_{volume}")
        compose.timed("up", "--wait")
        print(f"without the volume {volume}", end=" ")
        application.assert_nothing_is_lost()


def test_application_of_the_manual_starts_at_first_and_while_a_node_or_the_manager_hangs(tmp_path):
    (app,) = (yaml.safe_load(block.text) for block in manual_blocks("Running three nodes") if "app:" in block.text)
    app["app"] |= {"image": "zkv", "user": "1234", "command": "zkv incr starts", "healthcheck": {"disable": True}}
    # Unlike Docker, podman 4 does not end the start period at the first success.
    check = {
        "test": json.loads(podman("image", "inspect", "--format={{json .HealthCheck.Test}}", "zkv")),
        "start_period": "20s",
    }
    services = app | {service: {"healthcheck": check} for service in ("node1", "manager")}
    (tmp_path / "app.json").write_text(json.dumps({"services": services}))
    compose = Project("zkv-cluster", "compose.cluster.yaml", tmp_path / "app.json")

    def run_application():
        compose("up", "--detach", "--no-recreate", "app")
        assert podman("wait", compose.container("app")) == "0"
        podman("rm", compose.container("app"))

    run_application()
    for service in ("node1", "manager"):
        wait_until(lambda: status_in(compose.container("manager"))["health"] == "healthy", "all replicas are in sync")
        with hung(compose.container(service)):
            others = {"manager", *NODES} - {service}
            assert {other for other in others if is_healthy(compose.container(other))} == others
            run_application()
    assert "starts, 3" in compose("exec", "-T", "manager", "zkv", "get", "starts")


def test_restarted_manager_keeps_the_number_of_replicas_that_was_set():
    compose = Project("zkv-cluster", "compose.cluster.yaml")
    compose("up", "--wait", "manager")
    compose("exec", "-T", "manager", "zkv", "admin", "set", "--replicas", "2", "--yes")
    compose("up", "--no-deps", "--force-recreate", "--wait", "manager")
    assert status_in(compose.container("manager"))["replicas"] == 2


def assert_only_the_current_secret_works(compose, service, old):
    def put(status, *variables):
        container = ("podman", "run", "--rm", f"--network={compose.name}_default", f"--env=ZKV_MANAGER={service}:5550")
        run(*container, *variables, "zkv", "zkv", "put", "key", "value", status=status)

    current = compose("exec", "-T", service, "zkv", "admin", "secret", "client", "-").strip()
    put(0, f"--env=ZKV_SECRET={current}")
    put(77, f"--env=ZKV_SECRET={old}")


@pytest.mark.parametrize("way", ["generated", "text", "secrets"])
def test_manual_rotates_the_secret_of_one_container(way, tmp_path):
    override = tmp_path / "override.json"
    file = tmp_path / "cluster.secret"

    def provide_new_secret():
        secret = podman("run", "--rm", "zkv", "zkv", "admin", "secret", "new", "-")
        content = {"services": {"zkv": {"environment": {"ZKV_SECRET": secret} if way == "text" else {}}}}
        if way == "secrets":
            content = yaml.safe_load(manual_blocks("Choosing the secret")[0].text)
            content["secrets"]["cluster"]["file"] = str(file)
            file.unlink(missing_ok=True)
            file.write_text(secret)
            file.chmod(0o644)
            os.chown(file, 1000, 1000)
        override.write_text(json.dumps(content))

    provide_new_secret()
    compose = Project("zkv", "compose.yaml", override)
    compose("up", "--wait")
    compose("exec", "-T", "zkv", "zkv", "put", "greeting", "hello")
    old = compose("exec", "-T", "zkv", "cat", "/client/secret").strip()
    delete, recreate = manual_commands("Rotating the secret", 0)
    if way == "generated":
        compose.shell(tmp_path, delete)
    else:
        provide_new_secret()
    compose.shell(tmp_path, recreate)
    assert_only_the_current_secret_works(compose, "zkv", old)
    with Client(secret=SecretText(compose("exec", "-T", "zkv", "cat", "/client/secret")), timeout_s=60) as kv:
        assert kv.get("greeting") == "hello"


def test_manual_rotates_the_secret_of_three_nodes_without_a_failed_call(tmp_path):
    compose = Project("zkv-cluster", "compose.cluster.yaml")
    compose("up", "--wait")
    old = compose("exec", "-T", "manager", "zkv", "admin", "secret", "client", "-").strip()
    application = Application(tmp_path, "--network=zkv-cluster_default", *CLUSTER_APPLICATION)
    *steps, retire = manual_commands("Rotating the secret", 1)
    with application.writing():
        for step, status in zip(steps[::2], steps[1::2], strict=True):
            awaited = re.search(r"secret \w+ on all nodes", compose.shell(tmp_path, step).stdout)[0]
            wait_until(lambda text=awaited, status=status: text in compose.shell(tmp_path, status).stdout, awaited)
            application.wait_for_writes()
        compose.shell(tmp_path, retire)
        application.wait_for_writes()
    assert application.failures("zkv") == 0
    application.assert_nothing_is_lost()
    assert_only_the_current_secret_works(compose, "manager", old)
    with pytest.raises(redis.AuthenticationError), redis.Redis("127.0.0.1", password=old, retry=None) as gateway:
        gateway.get("key:1")


@pytest.fixture
def release():
    """Return a function that gives the tag `zkv` to a new image, and returns that image's id."""
    original = inspect("zkv")["Id"]
    podman("tag", original, "original")

    def release():
        container = podman("create", "original")
        podman("commit", "--quiet", "--format=docker", f"--change=LABEL=release={uuid4()}", container, "zkv")
        podman("rm", container)
        return inspect("zkv")["Id"]

    yield release
    podman("tag", original, "zkv")


def test_manual_upgrades_three_nodes_without_a_failed_call_and_a_plain_up_loses_nothing(tmp_path, release):
    compose = Project("zkv-cluster", "compose.cluster.yaml")
    compose("up", "--wait")
    application = Application(tmp_path, "--network=zkv-cluster_default", *CLUSTER_APPLICATION)

    def images():
        return {inspect(compose.container(service))["Image"] for service in (*SERVERS, "secret")}

    with application.writing():
        image = release()
        compose.shell(tmp_path, *manual_commands("Upgrading", 0))
        application.wait_for_writes()
        assert application.failures("redis") == 0
        compose("up", "--no-deps", "--wait", "gateway")
        application.wait_for_writes()
        assert (images(), application.failures("zkv")) == ({image}, 0)

        image = release()
        compose("up", "--wait")
        application.wait_for_writes()
        assert images() == {image}
    application.assert_nothing_is_lost()


@pytest.mark.parametrize("is_other_machine", [False, True], ids=["same machine", "other machine"])
@pytest.mark.parametrize(
    ("name", "file", "service", "block"),
    [("zkv", "compose.yaml", "zkv", 0), ("zkv-cluster", "compose.cluster.yaml", "manager", 2)],
    ids=["single", "cluster"],
)
def test_manual_restores_the_volumes_from_archives(name, file, service, block, is_other_machine, tmp_path):
    compose = Project(name, file)
    zkv = ("exec", "-T", service, "zkv")
    compose("up", "--wait")
    compose(*zkv, "put", "key", "archived")
    compose.shell(tmp_path, *manual_commands("Archiving and restoring the volumes", block))
    compose("up", "--wait")
    compose(*zkv, "put", "key", "later")
    volumes = set(compose("config", "--volumes").split())
    compose("down")
    assert set(podman("volume", "ls", "--quiet").split()) == {f"{name}_{volume}" for volume in volumes}

    restore = manual_commands("Archiving and restoring the volumes", block + 1)
    for command in restore[:-1]:  # podman 4 does not always report the status of a container that it removes
        assert "File exists" in compose.shell(tmp_path, command, status=None).stderr
    kept = set() if is_other_machine else {"secret", "client", "zkv-client"}
    podman("volume", "rm", *(f"{name}_{volume}" for volume in volumes - kept))
    compose.shell(tmp_path, *restore)
    assert "archived" in compose(*zkv, "get", "key")
    wait_until(lambda: status_in(compose.container(service))["health"] == "healthy", "all replicas are in sync")


def test_shop_serves_an_order_and_keeps_it_through_down_and_up():
    shop = ROOT / "examples/shop"
    # Compose would build with Docker's buildx. Debian's Python, unlike that of the real base, needs the variable.
    options = ["--env=PIP_BREAK_SYSTEM_PACKAGES=1", f"--volume={ROOT}/build/containers/wheels:/wheels:ro"]
    tags = [f"--tag=shop-{service}" for service in ("web", "invoices", "reports")]
    podman("build", "--format=docker", "--pull=never", *options, *tags, str(shop))
    compose = Project("shop", shop / "compose.yaml")
    compose.timed("up", "--no-build", "--wait")

    browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())

    def send(method, path, content=None):
        body = None if content is None else json.dumps(content).encode()
        headers = {"Content-Type": "application/json"}
        request = Request(f"http://127.0.0.1:8000{path}", body, headers, method=method)
        with browser.open(request, timeout=LIMIT_S) as response:
            return json.load(response)

    send("PUT", "/session", {"name": "Ada"})
    send("PUT", f"/orders/{uuid4()}", {"product": "lamp"})
    wait_until(lambda: send("GET", "/orders")[0]["invoice"] == 1, "the order has its invoice")
    counts = compose("exec", "-T", "reports", "zkv", "queue", "counts", "reports", "--json")
    assert json.loads(counts)["delayed"] == 1
    compose.stop()
    compose("down")
    assert set(podman("volume", "ls", "--quiet").split()) == {"shop_zkv-data", "shop_zkv-client"}
    compose("up", "--no-build", "--wait")
    assert send("GET", "/orders")[0]["invoice"] == 1
