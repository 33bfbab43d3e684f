"""The manifests of launch/kubernetes: against Kubernetes' schemas, and carried out with processes.

Each pod is a network namespace with a new address at each start, and a shared /etc/hosts is the cluster's DNS.
Commands, variables, probes and hooks are those of the manifests.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import pytest
import yaml
from kubernetes_validate import validate

from experiments.failures.namespaces import Network
from experiments.shared.engines import missing, until
from experiments.shared.load import loaded
from experiments.shared.processes import Children
from tests.process.pages import ROOT
from tests.process.support import WAIT_S, environment, succeed
from zkv import Client

FOLDER: Final = ROOT / "launch" / "kubernetes"
KUSTOMIZATION: Final = yaml.safe_load((FOLDER / "kustomization.yaml").read_text())
OBJECTS: Final = [one for file in KUSTOMIZATION["resources"] for one in yaml.safe_load_all((FOLDER / file).read_text())]
SETS: Final = {one["metadata"]["name"]: one["spec"] for one in OBJECTS if one["kind"] == "StatefulSet"}
PODS: Final = {f"{name}-{number}": spec for name, spec in SETS.items() for number in range(spec["replicas"])}


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("version", ["1.33", pytest.param("1.27", marks=pytest.mark.slow)])
def test_the_manifests_fit_the_schemas(version: str) -> None:
    for one in OBJECTS:
        validate(one, version, strict=True)
    with pytest.raises(Exception, match="sepc"):
        validate(OBJECTS[-1] | {"sepc": {}}, version, strict=True)


class Kubelet:
    def __init__(self, network: Network, children: Children) -> None:
        self.network, self.children, self.home = network, children, children.directory
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.secret = str(self.home / "secret")
        succeed("admin", "secret", "new", self.secret)

    def start(self, *pods: str) -> None:
        for pod in pods:
            self.network.renumber(pod)
        names = [f"{self.network.address_of(pod)} {pod}.{spec['serviceName']}\n" for pod, spec in PODS.items()]
        (self.home / "hosts").write_text("".join(names))
        for pod in pods:
            self.running[pod] = self.children.start(pod, self._inside(pod, _container(pod)["command"]))
        for pod in pods:
            if "exec" in (probe := _container(pod)["readinessProbe"]):
                until(lambda: self._execute(pod, probe) == 0, f"{pod} is ready")  # noqa: B023

    def delete(self, pod: str) -> None:
        if hooks := _container(pod).get("lifecycle"):
            assert self._execute(pod, hooks["preStop"]) == 0
        self.running[pod].terminate()
        self.running[pod].wait(WAIT_S)

    def crash(self) -> None:
        for process in self.running.values():
            process.kill()
        for process in self.running.values():
            process.wait()

    def managers(self) -> str:
        return ",".join(f"tcp://{self.network.address_of(pod)}:5550" for pod in PODS if "manager" in pod)

    def _execute(self, pod: str, action: dict[str, Any]) -> int:
        return subprocess.call(self._inside(pod, action["exec"]["command"]), env=environment(), timeout=2 * WAIT_S)

    def _inside(self, pod: str, command: list[str]) -> list[str]:
        fields = {"status.podIP": self.network.address_of(pod), "metadata.name": pod, "spec.nodeName": f"vm{pod[-1]}"}
        variables = next(one["data"] for one in OBJECTS if one["kind"] == "ConfigMap") | {
            one["name"]: fields.get(one["valueFrom"]["fieldRef"]["fieldPath"], "") for one in _container(pod)["env"]
        }
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        variables |= {"ZKV_SHARDS": "16", "PATH": path, "ETCD_UNSUPPORTED_ARCH": "arm64"}
        words = [*map("=".join, variables.items()), *command]
        words = [re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], word) for word in words]
        for mount in _container(pod)["volumeMounts"]:
            volume = self.home / pod if mount["name"] == "data" else self.home
            words = [word.replace(f"={mount['mountPath']}/", f"={volume}/") for word in words]
        named = [
            "unshare",
            "--mount",
            "sh",
            "-c",
            'mount --bind "$0" /etc/hosts && exec env "$@"',
            f"{self.home}/hosts",
        ]
        return self.network.command(pod, [*named, *words])


def _container(pod: str) -> Any:
    return PODS[pod]["template"]["spec"]["containers"][0]


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.skipif(bool(missing("etcd")), reason=str(missing("etcd")))
def test_a_rolling_upgrade_and_a_power_cut_lose_nothing(namespaces: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with Network("app", *PODS) as network, network.entered("app"), Children() as children:
        kubelet = Kubelet(network, children)
        monkeypatch.setenv("ZKV_SECRET_FILE", kubelet.secret)
        kubelet.start(*PODS)
        with loaded(kubelet.managers(), 1, pace_s=0.005) as load:
            for pod in reversed(PODS):
                if "etcd" not in pod:
                    kubelet.delete(pod)
                    kubelet.start(pod)
        assert (load.lost, load.errors) == (0, [])
        with Client(kubelet.managers(), timeout_s=WAIT_S) as kv:
            before = {entry.key: entry.value for entry in kv.scan()}
        assert before

        kubelet.crash()
        kubelet.start(*PODS)
        with Client(kubelet.managers(), timeout_s=WAIT_S) as kv:
            assert {entry.key: entry.value for entry in kv.scan()} == before
        kubelet.crash()
