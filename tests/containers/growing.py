"""Follow docs/operating/growing.md with real containers and under load, and then lose the first machine.

Only `make test-containers` runs this file. Debian's etcd stands in for the official image.
"""

import json
import re
import shutil
from contextlib import ExitStack

import pytest

from tests.containers.machines import Machine
from tests.containers.tools import ROOT, podman, wait_until
from tests.docs.pages import blocks_in
from tests.support.mixed_load import MixedLoad
from tests.support.namespaces import CLIENTS, SUBNET, Network
from zkv import Client, SecretText

NAMES = ("server1", "server2", "server3")
PAGE = (ROOT / "docs/operating/growing.md").read_text().replace("10.0.0.", f"{SUBNET}.")
KEYS = {f"old:{number}": number for number in range(5000)}
TIMEOUT_S = 120


def blocks_of(heading):
    return blocks_in(re.search(rf"^## {heading}\n(.*?)(?=^## |\Z)", PAGE, re.MULTILINE | re.DOTALL)[1])


def commands_of(block):
    return [command for _, command, _ in block.commands]


@pytest.fixture
def etcd_image(tmp_path):
    (image,) = re.findall(r"image: (\S+/etcd:\S+)", (ROOT / "launch/containers/compose.machine.yaml").read_text())
    for program in ("etcd", "etcdctl"):
        shutil.copy(shutil.which(program), tmp_path)
    (tmp_path / "Containerfile").write_text("FROM localhost/base\nCOPY etcd etcdctl /usr/local/bin/\n")
    podman("build", "--quiet", "--pull=never", f"--tag={image}", str(tmp_path))


@pytest.fixture
def network():
    with Network(*NAMES, CLIENTS) as network:
        yield network


def status_on(machine):
    return json.loads(machine.podman("exec", "zkv-node-1", "zkv", "status", "--json"))


def start_one_container(machine):
    """Start compose.yaml with a setting and a user. Return the secrets of the applications and of that user."""
    inside = "docker compose exec -T zkv"
    machine.shell("docker compose up --detach", f"until {inside} zkv admin ready; do sleep 1; done")
    machine.shell(f"{inside} zkv admin set --memory-limit 300MiB")
    machine.shell(f"{inside} zkv admin user add shop --write shop --output shop.secret")
    shared = machine.shell(f"{inside} cat /client/secret")
    of_user = machine.shell(f"{inside} zkv admin secret text shop.secret")
    return SecretText(shared.strip()), SecretText(of_user.strip())


def prepare(first, *others):
    variables, pack, unpack = blocks_of("Preparing the machines")
    for machine in (first, *others):
        own = variables.text.replace(f"ADDRESS={first.address}", f"ADDRESS={machine.address}")
        (machine.directory / ".env").write_text(own.replace(first.name, machine.name))
    first.shell(*commands_of(pack))
    for machine in others:
        shutil.copy(first.directory / "keys.tar", machine.directory)
        machine.shell(*commands_of(unpack))


def add_replicas(*others):
    join, replicate = blocks_of("Adding the replicas")
    for machine in others:
        machine.shell(*commands_of(join))
    status = others[0].shell(*commands_of(replicate))
    print(f"\n{status}")
    assert status.startswith("healthy")
    assert "the data survives the loss of any one of 3 hosts" in status
    assert "NO STANDBY" not in status


def replace_machine(lost, helper):
    lost.erase()
    (members,) = blocks_of("When a machine fails")
    list_members, remove, add = commands_of(members)
    (member,) = (line.split(",")[0] for line in helper.shell(list_members).splitlines() if lost.address in line)
    for command in (remove.replace("ID", member), add):  # etcd refuses these for some seconds after a member's start
        helper.shell(f"until {command}; do sleep 1; done")
    with (lost.directory / ".env").open("a") as variables:
        variables.write("ETCD_STATE=existing\n")
    *_, unpack = blocks_of("Preparing the machines")
    join, _ = blocks_of("Adding the replicas")
    lost.shell(*commands_of(unpack), *commands_of(join))


@pytest.mark.usefixtures("etcd_image")
def test_one_container_grows_to_three_machines_and_survives_the_loss_of_the_first(network):
    load = MixedLoad()
    with ExitStack() as stack:
        first, second, third = (stack.enter_context(Machine(network, name).running()) for name in NAMES)
        secret, secret_of_user = start_one_container(first)
        with network.entered(first.name), Client("127.0.0.1:5550", TIMEOUT_S, secret=secret) as kv:
            kv.mput(KEYS)
            with load.running(kv):
                prepare(first, second, third)
            (replace,) = blocks_of("Replacing the container")
            first.shell(*commands_of(replace))  # the only step in which calls may fail
            with load.running(kv):
                add_replicas(second, third)
            print(f"the longest call took {load.longest_s:.1f} s")
        status = status_on(second)
        assert first.address in status["leader"]
        assert status["memory"]["limit_bytes"] == len(NAMES) * 300 * 2**20

        (variable,) = blocks_of("Connecting the applications")
        managers = variable.text.strip().removeprefix("ZKV_MANAGER=")
        with network.entered(CLIENTS):
            with Client(managers, TIMEOUT_S, secret=secret) as kv, load.running(kv):
                first.fail()
            print(f"after the loss of {first.name}, the longest call took {load.longest_s:.1f} s")
            with Client(managers, TIMEOUT_S, secret=secret_of_user, namespace="shop") as kv:
                kv.put("cart", 1)
            with Client(managers, TIMEOUT_S, secret=secret) as kv:
                load.check(kv)
                assert kv.mget(list(KEYS)) == list(KEYS.values())

                with load.running(kv):
                    first.boot()
                    wait_until(lambda: status_on(third)["health"] == "healthy", "the first machine has caught up")
                    second.fail()
                    load.wait_for_calls()
                    replace_machine(second, third)
                    third.fail()
                load.check(kv)
                assert kv.mget(list(KEYS)) == list(KEYS.values())
