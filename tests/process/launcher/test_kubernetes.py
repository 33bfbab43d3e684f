"""The manifests in launch/kubernetes: validated against Kubernetes' schemas, and run with real processes.

Each pod is a network namespace that gets a new address at each start, and a shared /etc/hosts replaces the cluster's
DNS. Only the folder of the volumes is writable. Commands, variables, probes and hooks come from the manifests.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, Final

import pytest
import redis
import yaml
from kubernetes_validate import validate

from tests.docs.pages import ROOT
from tests.process.support import WAIT_S, environment, run, succeed
from tests.support.certificates import write_certificate
from tests.support.full_stops import assert_serves, wait_until_healthy, writing_until_the_stop
from tests.support.load import loaded
from tests.support.namespaces import Network
from tests.support.processes import Children
from tests.support.services import missing, until
from zkv import Client
from zkv.cli.common.admin_context import CONNECT_RETRY_S
from zkv.runtime.client.admin_link import AdminLink

FOLDER: Final = ROOT / "launch" / "kubernetes"
KUSTOMIZATION: Final = yaml.safe_load((FOLDER / "kustomization.yaml").read_text())
OBJECTS: Final = [
    manifest for file in KUSTOMIZATION["resources"] for manifest in yaml.safe_load_all((FOLDER / file).read_text())
]
SETS: Final = {
    manifest["metadata"]["name"]: manifest["spec"] for manifest in OBJECTS if "template" in manifest.get("spec", {})
}
SETTINGS: Final = next(manifest["data"] for manifest in OBJECTS if manifest["kind"] == "ConfigMap")
PODS: Final = {f"{name}-{number}": spec for name, spec in SETS.items() for number in range(spec.get("replicas", 7))}
ETCD, MANAGERS, _ALL_NODES = ([pod for pod in PODS if kind in pod] for kind in ("etcd", "manager", "node"))
PAGE: Final = (ROOT / "docs" / "operating" / "kubernetes.md").read_text()
CONTAINERFILE: Final = ROOT / re.findall(r"docker build -f (\S+)", PAGE)[0]
NODES, MORE_NODES = _ALL_NODES[:4], _ALL_NODES[4:]
ISOLATE: Final = """
mount --bind "$0/hosts" /etc/hosts
mount --bind "$0" "$0"
for folder in / /tmp /var/tmp; do mount -o remount,bind,ro "$(findmnt -no TARGET -T $folder | tail -1)"; done
cd /
exec env "$@"
"""
"""Runs in the mount namespace of a pod."""


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("version", ["1.33", pytest.param("1.27", marks=pytest.mark.slow)])
def test_manifests_match_kubernetes_schemas(version: str) -> None:
    for manifest in OBJECTS:
        validate(manifest, version, strict=True)
    with pytest.raises(Exception, match="sepc"):
        validate(OBJECTS[-1] | {"sepc": {}}, version, strict=True)


def test_pods_meet_the_restricted_standard_and_can_read_their_secrets() -> None:
    (example,) = re.findall(r"```text\n(spec:.*?)```", PAGE, re.DOTALL)
    assert {manifest["kind"] for manifest in OBJECTS}.isdisjoint({"Pod", "CronJob"}), "SETS lacks their pods"
    for template in [yaml.safe_load(example), *(spec["template"] for spec in SETS.values())]:
        pod = template["spec"]
        context = pod["securityContext"]
        assert (context["runAsNonRoot"], context["seccompProfile"]) == (True, {"type": "RuntimeDefault"})
        assert f"USER {context['runAsUser']}:{context['fsGroup']}\n" in CONTAINERFILE.read_text()
        assert not re.search("host(Network|PID|IPC|Port|Path)|sysctls", str(pod))
        for container in pod["containers"] + pod.get("initContainers", []):
            assert container["securityContext"] == {
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
                "readOnlyRootFilesystem": True,
            }
        # The files of a secret belong to root and the fsGroup.
        secrets = [volume["secret"] for volume in pod.get("volumes", ()) if "emptyDir" not in volume]
        assert all(secret["defaultMode"] == 0o440 for secret in secrets)


def test_node_manifest_leaves_replicas_to_kubectl_scale() -> None:
    assert "replicas" not in SETS["zkv-node"]


def test_node_container_fits_memory_bound_with_one_node_missing() -> None:
    nodes, limit = int(SETTINGS["ZKV_NODES"]), int(SETTINGS["ZKV_NODE_MEMORY_LIMIT"].removesuffix("GiB")) * 2**30
    container = int(_container("zkv-node-0")["resources"]["limits"]["memory"].removesuffix("Gi")) * 2**30
    assert 1.2 * limit * nodes / (nodes - 1) + 80 * 2**20 <= container


def create_secrets(directory: Path) -> None:
    (script,) = re.findall(r"\$ python (\S+)", PAGE)
    subprocess.run([sys.executable, ROOT / script, directory], env=environment(), check=True, umask=0, timeout=WAIT_S)


def test_script_creates_every_secret_privately_and_keeps_existing_ones(tmp_path: Path) -> None:
    directory = tmp_path / "kubernetes"
    directory.mkdir()
    create_secrets(directory)
    created = {path.name: path.read_bytes() for path in directory.iterdir()}
    generators = KUSTOMIZATION["secretGenerator"]
    assert set(created) == {file.partition("=")[2] for generator in generators for file in generator["files"]}
    assert {path.stat().st_mode & 0o777 for path in directory.iterdir()} == {0o600}
    create_secrets(directory)
    assert {path.name: path.read_bytes() for path in directory.iterdir()} == created


class Kubelet:
    def __init__(self, network: Network, children: Children) -> None:
        self.network, self.children, self.home = network, children, children.directory
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.settings = dict(SETTINGS)
        self.secret = str(self.home / "zkv.volume" / "secret")
        create_secrets(self.home)
        for generator in KUSTOMIZATION["secretGenerator"]:
            volume = self.home / f"{generator['name']}.volume"
            volume.mkdir()
            for name, _, source in (file.partition("=") for file in generator["files"]):
                shutil.copy(self.home / source, volume / name)

    def create(self, *pods: str) -> None:
        """Start the pods without waiting for their probes."""
        for pod in pods:
            self.network.renumber(pod)
        self._publish_names({*self.running, *pods})
        for pod in pods:
            self.running[pod] = self.children.start(pod, self._inside(pod, _container(pod)["command"]))

    def _publish_names(self, pods: Iterable[str]) -> None:
        names = [f"{self.network.address_of(pod)} {pod}.{pod.rpartition('-')[0]}\n" for pod in pods]
        (self.home / "hosts").write_text("".join(names))

    def start(self, *pods: str) -> None:
        self.create(*pods)
        time.sleep(max(_container(pod).get("startupProbe", {}).get("initialDelaySeconds", 0) for pod in pods))
        for pod in pods:
            until(partial(self.passes, pod, "startupProbe"), f"{pod} has started")
            until(partial(self.passes, pod, "readinessProbe"), f"{pod} is ready")

    def passes(self, pod: str, kind: str) -> bool:
        probe, address = _container(pod).get(kind, {}), self.network.address_of(pod)
        if "exec" in probe:
            return self.execute(pod, probe) == 0
        try:
            if "tcpSocket" in probe:
                socket.create_connection((address, probe["tcpSocket"]["port"]), WAIT_S).close()
            elif "httpGet" in probe:
                return self.get(pod, **probe["httpGet"])[0] == 200
        except OSError:
            return False
        return True

    def get(self, pod: str, path: str, port: int) -> tuple[int, bytes]:
        with closing(HTTPConnection(self.network.address_of(pod), port, timeout=WAIT_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read()

    def delete(self, *pods: str) -> list[int]:
        """Delete the pods at the same time, and return the exit statuses of their hooks."""

        def delete_one(pod: str) -> int:
            hooks = _container(pod).get("lifecycle")
            status = self.execute(pod, hooks["preStop"]) if hooks else 0
            self.running[pod].terminate()
            exit_status = self.running[pod].wait(WAIT_S)
            assert exit_status == 0 or pod in ETCD  # etcd ends by raising the signal again
            return status

        with ThreadPoolExecutor(len(pods)) as pool:
            statuses = list(pool.map(delete_one, pods))
        for pod in pods:
            del self.running[pod]
        self._publish_names(self.running)
        return statuses

    def crash(self) -> None:
        for process in self.running.values():
            process.kill()
        for process in self.running.values():
            process.wait()

    def managers(self) -> str:
        return ",".join(f"tcp://{self.network.address_of(pod)}:5550" for pod in PODS if "manager" in pod)

    def execute(self, pod: str, action: dict[str, Any]) -> int:
        return subprocess.call(self._inside(pod, action["exec"]["command"]), env=environment(), timeout=2 * WAIT_S)

    def _inside(self, pod: str, command: list[str]) -> list[str]:
        fields = {"status.podIP": self.network.address_of(pod), "metadata.name": pod, "spec.nodeName": f"vm{pod[-1]}"}
        variables = dict(self.settings) if "envFrom" in _container(pod) else {}
        for variable in _container(pod).get("env", ()):
            if (source := variable.get("valueFrom")) is None:
                variables[variable["name"]] = variable["value"]
            elif "configMapKeyRef" in source:
                variables[variable["name"]] = SETTINGS[source["configMapKeyRef"]["key"]]
            else:
                variables[variable["name"]] = fields.get(source["fieldRef"]["fieldPath"], "")
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        variables |= {"ZKV_SHARDS": "16", "PATH": path, "ETCD_UNSUPPORTED_ARCH": "arm64"}
        mounts = {mount["mountPath"]: mount for mount in _container(pod)["volumeMounts"]}
        if mounts.pop("/tmp", None):
            variables["TMPDIR"] = str(self.home)
        words = [*map("=".join, variables.items()), *command]
        words = [re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], word) for word in words]
        for mount in mounts.values():
            volume = self._volume(pod, mount["name"])
            words = [word.replace(f"={mount['mountPath']}/", f"={volume}/") for word in words]
        isolated = ["unshare", "--mount", "sh", "-ec", ISOLATE, str(self.home)]
        return self.network.command(pod, [*isolated, *words])

    def _volume(self, pod: str, name: str) -> Path:
        for volume in PODS[pod]["template"]["spec"].get("volumes", ()):
            if volume["name"] == name and name in ("secret", "etcd"):
                return self.home / f"{volume['secret']['secretName']}.volume"
        return self.home / pod if name == "data" else self.home


def _container(pod: str) -> Any:
    return PODS[pod]["template"]["spec"]["containers"][0]


@pytest.fixture
def nodes() -> list[str]:
    return NODES


@pytest.fixture
def kubelet(namespaces: Any, monkeypatch: pytest.MonkeyPatch, nodes: list[str]) -> Iterator[Kubelet]:
    if why := missing("etcd"):
        pytest.skip(str(why))
    with Network("app", *PODS) as network, network.entered("app"), Children() as children:
        kubelet = Kubelet(network, children)
        monkeypatch.setenv("ZKV_SECRET_FILE", kubelet.secret)
        kubelet.settings["ZKV_NODES"] = str(len(nodes))
        kubelet.start(*ETCD, *MANAGERS, *nodes)
        yield kubelet
        kubelet.crash()


@contextmanager
def writing(kubelet: Kubelet) -> Iterator[None]:
    """Check that no call fails during the block, and that no acknowledged write is lost."""
    with loaded(kubelet.managers(), 1, pace_s=0.005) as load:
        yield
    assert (load.lost, load.errors) == (0, [])
    assert load.acknowledged


def contents(kubelet: Kubelet) -> dict[Any, Any]:
    with Client(kubelet.managers(), timeout_s=WAIT_S) as kv:
        return {entry.key: entry.value for entry in kv.scan()}


@pytest.mark.process
@pytest.mark.slow
def test_rolling_upgrade_and_crash_of_all_pods_lose_no_data(kubelet: Kubelet) -> None:
    with writing(kubelet):
        for pod in reversed(MANAGERS + NODES):
            assert kubelet.delete(pod) == [0]
            kubelet.start(pod)
    before = contents(kubelet)
    assert before
    kubelet.crash()
    kubelet.start(*ETCD, *MANAGERS, *NODES)
    assert contents(kubelet) == before


@pytest.mark.process
@pytest.mark.slow
def test_setting_changes_as_the_manual_shows_and_restarts_keep_admin_set(kubelet: Kubelet) -> None:
    section = PAGE.partition("## Changing a setting")[2].partition("\n## ")[0]
    kubelet.settings |= yaml.safe_load(re.findall("for example `(.*?)`", section)[0])
    (restarted,) = re.findall(r"rollout restart statefulset/(\S+)", section)

    def has_spread(link: AdminLink) -> bool:
        return all(node["has_settings"] for node in link.status()["nodes"])

    for eviction in ("lru", "ttl"):
        with writing(kubelet):
            for pod in [pod for pod in reversed(PODS) if pod.startswith(restarted)]:
                kubelet.delete(pod)
                kubelet.start(pod)
        with AdminLink(kubelet.managers(), timeout_s=WAIT_S) as link:
            assert link.status()["eviction"] == eviction
            until(partial(has_spread, link), "the nodes have the setting")
            link.change_settings({"eviction": "ttl"})
    logs = "".join((kubelet.home / f"{pod}.log").read_text() for pod in MANAGERS + NODES)
    assert "eviction from none to lru" in logs
    assert "is ignored" not in logs


@pytest.mark.process
@pytest.mark.slow
def test_eviction_keeps_the_wal_and_leaves_other_pods_ready(kubelet: Kubelet) -> None:
    with writing(kubelet), AdminLink(kubelet.managers(), timeout_s=WAIT_S) as link:
        assert kubelet.delete(NODES[0]) == [0]
        assert (kubelet.home / NODES[0] / "node" / "extent").exists()
        assert all(kubelet.passes(pod, kind) for pod in NODES[1:] for kind in ("readinessProbe", "livenessProbe"))
        # The hook starts a drain, which has so little to move that it may finish before the signal arrives.
        former = {event["boot"] for event in link.events()[0] if event["kind"] == "drain"}
        assert len(former) == 1
        kubelet.start(NODES[0])
        assert {event["boot"] for event in link.events()[0] if event["kind"] in ("drain", "drained")} == former
        assert link.status()["draining"] == []


@pytest.mark.process
@pytest.mark.slow
def test_scaling_down_by_three_keeps_every_shard_available(kubelet: Kubelet) -> None:
    with writing(kubelet), AdminLink(kubelet.managers(), timeout_s=WAIT_S) as link:
        kubelet.start(*MORE_NODES)
        until(lambda: link.plan()["balanced"], "the new nodes have their share")
        assert kubelet.delete(*MORE_NODES) == [0, 0, 0]
        until(lambda: all(node["state"] != "up" for node in link.status()["nodes"][len(NODES) :]), "they have left")
        until(lambda: link.status()["health"] == "healthy", "all copies exist again")
        assert "lost" not in {event["kind"] for event in link.events()[0]}


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.parametrize("pods", [NODES, NODES[1:], MANAGERS + NODES], ids=["to zero", "to one", "with managers"])
def test_stopping_many_pods_at_once_loses_no_acknowledged_write(kubelet: Kubelet, pods: list[str]) -> None:
    with Client(kubelet.managers(), timeout_s=WAIT_S) as kv:
        kv.mput({f"old{number}": number for number in range(200)})
    with loaded(kubelet.managers(), 1, pace_s=0.005) as load:
        kubelet.delete(*pods)
        kubelet.start(*pods)
    assert load.lost == 0
    assert load.acknowledged
    assert contents(kubelet).items() >= {f"old{number}": number for number in range(200)}.items()


def stop_as_the_manual_shows(kubelet: Kubelet) -> None:
    section = PAGE.partition("## Stopping and starting everything")[2].partition("\n## ")[0]
    for names, awaited in re.findall(r"scale statefulset (.*) --replicas=0\n\$ kubectl wait .* app=(\S+)", section):
        assert awaited in names.split()
        pods = [pod for pod in kubelet.running if pod.rpartition("-")[0] in names.split()]
        statuses = kubelet.delete(*pods)
        assert statuses == [3 if pod in NODES else 0 for pod in pods], "each hook must give up by itself"
    assert not kubelet.running


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.parametrize("nodes", [NODES[:3], NODES], ids=["3 nodes", "4 nodes"])
@pytest.mark.parametrize("is_empty", [False, True], ids=["absent", "empty"])
def test_after_the_manuals_stop_the_volume_of_a_node_and_of_etcd_may_be_missing(
    kubelet: Kubelet, nodes: list[str], is_empty: bool
) -> None:
    acknowledged: list[str] = []
    with writing_until_the_stop(kubelet.managers(), acknowledged):
        stop_as_the_manual_shows(kubelet)
    lost = [nodes[-1], ETCD[0]]
    if is_empty:
        for pod in lost:
            shutil.rmtree(kubelet.home / pod)
    kubelet.create(*(pod for pod in ETCD + MANAGERS + nodes if is_empty or pod not in lost))
    assert_serves(kubelet.managers(), acknowledged)
    if not is_empty:
        kubelet.create(*lost)
    wait_until_healthy(kubelet.managers(), len(nodes))
    assert_serves(kubelet.managers(), acknowledged)


@pytest.mark.process
@pytest.mark.slow
def test_new_volumes_for_all_of_etcd_bring_back_a_member_that_has_lost_its_own(kubelet: Kubelet) -> None:
    with writing(kubelet):
        kubelet.delete(ETCD[0])
        shutil.rmtree(kubelet.home / ETCD[0])
        kubelet.create(ETCD[0])
        assert kubelet.running[ETCD[0]].wait(WAIT_S) != 0
        # If the other members answer its first question too late, it notices the loss at the leader's heartbeat.
        log = (kubelet.home / f"{ETCD[0]}.log").read_text()
        assert "has already been bootstrapped" in log or "raft log corrupted, truncated, or lost" in log
        kubelet.delete(*ETCD)
        for pod in ETCD:
            shutil.rmtree(kubelet.home / pod)
        kubelet.start(*ETCD)
        wait_until_healthy(kubelet.managers(), len(NODES))
        assert kubelet.delete(NODES[0]) == [0]


@pytest.mark.process
@pytest.mark.slow
def test_hook_drains_its_node_when_the_managers_return(kubelet: Kubelet) -> None:
    kubelet.delete(*MANAGERS)
    with ThreadPoolExecutor(1) as pool:
        hook = pool.submit(kubelet.delete, NODES[0])
        time.sleep(2 * CONNECT_RETRY_S)  # other commands have given up by then
        kubelet.create(*MANAGERS)
        assert hook.result() == [0]


@pytest.mark.process
@pytest.mark.slow
def test_older_copies_can_be_adopted_if_the_nodes_were_stopped_first(kubelet: Kubelet) -> None:
    keys = [f"key{number}" for number in range(200)]
    with Client(kubelet.managers(), timeout_s=WAIT_S) as kv:
        kv.mput({key: key for key in keys})
    for pod in NODES:
        kubelet.delete(pod)
    kubelet.create(*NODES[:-1])
    with AdminLink(kubelet.managers(), timeout_s=WAIT_S) as link:
        until(lambda: sum(node["state"] == "up" for node in link.status()["nodes"]) == 3, "three nodes have returned")
    flags = "--yes", f"--manager={kubelet.managers()}", f"--secret={kubelet.secret}"
    until(lambda: run("admin", "declare-dead", NODES[-1], *flags).returncode == 0, "the last node is declared dead")
    until(lambda: run("admin", "adopt-shards", "--all-lost", *flags).returncode == 0, "the copies are adopted")
    assert_serves(kubelet.managers(), keys)


@pytest.mark.process
@pytest.mark.slow
def test_web_deployment_serves_metrics_on_the_service_port(kubelet: Kubelet) -> None:
    pytest.importorskip("nicegui")
    service = next(
        manifest for manifest in OBJECTS if (manifest["kind"], manifest["metadata"]["name"]) == ("Service", "zkv-web")
    )
    port = service["spec"]["ports"][0]["port"]
    kubelet.start("zkv-web-0")
    until(lambda: NODES[0].encode() in kubelet.get("zkv-web-0", "/metrics", port)[1], "the metrics name a node")
    token = succeed("admin", "secret", "token", ZKV_SECRET_FILE=kubelet.secret).strip()
    assert kubelet.get("zkv-web-0", f"/?token={token}", port)[0] == 403
    with kubelet.network.entered("zkv-web-0"), closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as forwarded:
        forwarded.request("GET", f"/?token={token}")
        assert forwarded.getresponse().status < 400
    assert token not in (kubelet.home / "zkv-web-0.log").read_text()


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.parametrize("nodes", [NODES[:3]], ids=["3 nodes"])
def test_etcd_answers_clients_and_peers_only_with_tls_and_its_own_certificate(kubelet: Kubelet, tmp_path: Path) -> None:
    create_secrets(tmp_path)

    def is_answered(port: int, credentials: Path | None) -> bool:
        context = ssl.create_default_context(cafile=kubelet.home / "etcd.crt")
        context.check_hostname = False
        if credentials is not None:
            context.load_cert_chain(credentials / "etcd.crt", credentials / "etcd.key")
        with closing(HTTPSConnection(address, port, timeout=WAIT_S, context=context)) as connection:
            try:
                connection.request("GET", "/version")
                return connection.getresponse().status == 200
            except OSError:
                return False

    address = kubelet.network.address_of(ETCD[0])
    for port in (2379, 2380):
        with kubelet.network.entered(ETCD[1]):  # a member also compares a peer's address with its certificate
            assert [is_answered(port, given) for given in (kubelet.home, tmp_path, None)] == [True, False, False]
        with suppress(OSError, HTTPException):
            assert kubelet.get(ETCD[0], "/version", port)[0] != 200
    assert kubelet.get(ETCD[0], "/v3/kv/range", 2381)[0] == 404


@pytest.mark.process
@pytest.mark.slow
def test_gateway_deployment_needs_tls_and_a_password_and_lacks_the_secret(kubelet: Kubelet) -> None:
    address = kubelet.network.address_of
    write_certificate(kubelet.home / "tls.crt", kubelet.home / "tls.key")
    kubelet.start("zkv-gateway-0")
    user = str(kubelet.home / "user.secret")
    flags = f"--manager={kubelet.managers()}", f"--secret={kubelet.secret}"
    succeed("admin", "user", "add", "app", "--write=redis", f"--output={user}", *flags)
    options = {"ssl": True, "ssl_ca_certs": str(kubelet.home / "tls.crt"), "ssl_check_hostname": False}
    connect = partial(redis.Redis, address("zkv-gateway-0"), socket_timeout=WAIT_S, retry=None, **options)
    with connect(password=succeed("admin", "secret", "text", user).strip()) as client:
        assert client.set("key", "value")
    with connect() as client, pytest.raises(redis.AuthenticationError):
        client.get("key")
    assert [mount["name"] for mount in _container("zkv-gateway-0")["volumeMounts"]] == ["tls"]
    assert kubelet.delete("zkv-gateway-0") == [0]


@pytest.mark.process
@pytest.mark.slow
def test_backup_pod_can_load_a_backup_that_needs_temporary_space(kubelet: Kubelet) -> None:
    fields = {f"field{number}": "x" * 1000 for number in range(10_000)}
    with Client(kubelet.managers(), timeout_s=WAIT_S) as kv:
        kv.hash("large").update(fields)
        kubelet.start("zkv-backup-0")
        backup = until(lambda: next(kubelet.home.glob("zkv/*.zkv"), None), "a backup is written")
        kv.hash("large").clear()
        assert (
            kubelet.execute("zkv-backup-0", {"exec": {"command": ["zkv", "admin", "load", "--yes", str(backup)]}}) == 0
        )
        assert len(kv.hash("large")) == len(fields)


@pytest.mark.process
@pytest.mark.slow
def test_backup_pod_writes_a_backup_that_the_next_leader_still_shows(kubelet: Kubelet) -> None:
    kubelet.start("zkv-backup-0")
    with AdminLink(kubelet.managers(), timeout_s=WAIT_S) as link:
        until(lambda: any(schedule["file"] for schedule in link.status()["backups"]), "a backup is reported")
        assert kubelet.delete("zkv-backup-0") == [0]
        for pod in MANAGERS:
            kubelet.delete(pod)
            kubelet.start(pod)
    with AdminLink(kubelet.managers(), timeout_s=WAIT_S) as link:
        (schedule,) = link.status()["backups"]
    assert (kubelet.home / "zkv" / schedule["file"]).exists()
