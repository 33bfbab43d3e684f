"""Clusters on a real sshd and a real Slurm, in five network namespaces, started as in docs/operating/deploy.md."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

from tests.compat import releases
from tests.docs.pages import ROOT, Comparison, blocks_of
from tests.process.support import gone
from tests.support.machine_trial import HOSTS, Trial, inject_slurm_faults, inject_ssh_faults
from tests.support.services import Site, missing, until
from tests.support.wording import check_wording
from zkv import __version__
from zkv.launcher.remote.slurm import job_state
from zkv.runtime.client.admin_link import AdminLink

pytestmark = pytest.mark.process
on_ssh, on_slurm = (pytest.mark.parametrize("site", [daemon], indirect=True) for daemon in ("sshd", "slurmd"))


@pytest.fixture
def hosts() -> Sequence[str]:
    """The machines of `site`. A test that needs fewer overrides this with a parameter."""
    return HOSTS


@pytest.fixture
def site(request: pytest.FixtureRequest, namespaces: Any, hosts: Sequence[str]) -> Iterator[Site]:
    if lack := missing(request.param):
        pytest.skip(lack)
    with Site(request.param, hosts) as made:
        made.variables["ZKV_SHARDS"] = "32"
        (made.home / "examples").symlink_to(ROOT / "examples")
        yield made
        print(made.run("tail -n 40 .zkv/default/launcher.log", None))  # noqa: T201  # shown if the test has failed


def run_manual_block(site: Site, mark: str) -> None:
    (block,) = (block for block in blocks_of("docs/operating/deploy.md") if mark in (block.not_run or ""))
    for _, command, shown in block.commands:
        printed = site.run(command)
        assert Comparison().same(shown, printed), printed


def wait_until_idle(site: Site) -> None:
    until(lambda: all(len(site.pids(host)) == 1 for host in site.hosts), "only the daemons are left")


@on_ssh
def test_over_ssh_a_cluster_outlives_its_launcher_and_keeps_its_data(site: Site) -> None:
    run_manual_block(site, "sshd")
    trial = Trial(site)
    before = trial.status()
    assert [node["host"] for node in trial.health()["nodes"]] == [*HOSTS[:3]]
    assert "--secret" in site.run('eval "$(zkv-launch env | head -1)"; HOME=/ zkv-client get key1', 77)

    launcher = trial.run_dir.read()["supervisor"]["pid"]
    os.kill(launcher, signal.SIGKILL)
    assert gone(launcher)
    assert "zkv start --detach --on ssh:" in site.run("zkv-launch stop", 3)
    assert "--on ssh:" in site.run("zkv-launch start --detach", 2)
    check_wording(site.run("zkv-launch start --detach --on ssh:hosts --rep 2", 2))
    site.run("zkv-client put key2 value2 --timeout 30; zkv-launch start --on ssh:hosts --detach")
    assert trial.status() == before

    site.run("echo delta >> hosts && zkv-launch add && zkv-launch stop")
    wait_until_idle(site)
    site.run("zkv-launch start --on ssh:hosts --detach && zkv-admin drain server1")
    until(lambda: len(site.pids("alpha")) == 1, "the drained machine is released")
    assert site.run("zkv-client get key2 --raw") == "value2"
    site.run("zkv-launch stop")


@on_ssh
@pytest.mark.slow
@pytest.mark.parametrize("hosts", [HOSTS[:3]], ids=["three hosts"])
def test_ssh_cluster_started_on_one_of_its_hosts_keeps_its_ports_and_takes_new_timers(site: Site) -> None:
    site.run(
        f"printf 'alpha\\nbeta\\ngamma\\n' > hosts; sed -i s/{site.network.address_of('alpha')}$/127.0.1.1/ ssh_config"
    )
    ports = "--heartbeat-port 5551 --map-port 5552 --port-range 5560-5579"
    for count, flags in enumerate((f"{ports} --dead-ms 4000", "--dead-ms 5000"), start=1):
        with site.network.entered("alpha"):
            site.run(f"zkv-launch start --on ssh:hosts --detach {flags}")
        assert site.run("zkv-client incr starts --timeout 30") == f"starts, {count}\n"
        for host in site.hosts:
            with site.network.entered(host):
                listening = {line.split()[3] for line in site.run("ss -Hltn 'sport != 22'").splitlines()}
            assert listening == {f"{site.network.address_of(host)}:{port}" for port in (5550, 5551, 5552, 5560, 5561)}
        cluster = Trial(site).run_dir.read()
        with AdminLink(cluster["manager"]["endpoint"], 30.0, secret=cluster["secret"]) as link:
            assert link.settings().dead_ms == int(flags.split()[-1])
        site.run("zkv-launch stop")
        wait_until_idle(site)


@on_ssh
@pytest.mark.slow
@pytest.mark.parametrize("hosts", [HOSTS[:3]], ids=["three hosts"])
def test_node_hands_over_when_the_leaders_host_shuts_down(site: Site) -> None:
    wait_until_idle(site)
    daemons = {pid for host in site.hosts for pid in site.pids(host)}
    site.run("printf 'alpha\\nbeta\\ngamma\\n' > hosts")
    site.run("zkv-launch start --on ssh:hosts --detach --port-range 5560-5561 --suspect-ms 3000 --dead-ms 6000")
    trial = Trial(site)

    def end_session(node: dict[str, Any]) -> None:
        site.run("mv key.pub closed")  # a host that shuts down admits no login
        for pid in set(site.pids(node["host"])) - daemons:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
                os.kill(pid, signal.SIGHUP)
        assert gone(node["pid"])
        (log,) = site.home.glob(f"*/.zkv/clusters/*/{node['name']}/run/{node['name']}.log")
        assert "no manager has confirmed" not in log.read_text()
        site.run("mv closed key.pub")

    with trial.under_load():
        leader = trial.health()["leader"]
        beside = next(manager["name"] for manager in trial.status()["managers"] if manager["endpoint"] == leader)
        trial.strike("shutdown", beside.replace("manager", "server"), end_session, 3)
    assert (trial.figures["lost"], trial.figures["errors"]) == (0, [])
    site.run("zkv-launch stop")


@on_ssh
@pytest.mark.slow
def test_start_over_ssh_grows_and_shrinks_the_cluster(site: Site) -> None:
    site.run("printf 'alpha\\nbeta\\ngamma\\n' > hosts")
    for count, nodes in enumerate((1, 3, 2), start=1):
        site.run(f"zkv-launch start --on ssh:hosts --detach --nodes {nodes} --rep {nodes}")
        assert site.run("zkv-client incr starts --timeout 30") == f"starts, {count}\n"
        assert [node["host"] for node in Trial(site).status()["nodes"]] == [*HOSTS[:nodes]]
        site.run("zkv-launch stop")
        wait_until_idle(site)


@on_ssh
@pytest.mark.slow
def test_launcher_backs_up_a_cluster_on_other_machines_again_after_a_restart(site: Site) -> None:
    def keys_in_last_backup() -> list[int]:
        return [schedule["keys"] for schedule in Trial(site).health()["backups"]]

    site.run("printf 'alpha\\nbeta\\ngamma\\n' > hosts")
    for count, flags in enumerate(("--backup-dir backups --backup-every 1s", ""), start=1):
        site.run(f"zkv-launch start --on ssh:hosts --detach {flags} && zkv-client put key{count} value --timeout 30")
        until(lambda count=count: keys_in_last_backup() == [count], "a backup has the new key")
        site.run("zkv-launch stop")
        wait_until_idle(site)


@on_ssh
@pytest.mark.slow
def test_copy_of_run_directory_takes_over_only_a_stopped_cluster(site: Site) -> None:
    run_manual_block(site, "sshd")
    trial, start = Trial(site), "zkv-launch start --on ssh:hosts --detach --port 0 --run-dir"
    before = trial.status()
    site.run("cp -a .zkv/default copy; cp -a copy other")
    site.run("ZKV_RUN_DIR=copy zkv-client get key1", 3)
    assert "--restore" in site.run(f"{start} copy", 2)
    site.run(f"{start} copy --restore", 2)
    site.run(f"{start} other --fresh && zkv-launch stop --run-dir other")
    assert trial.status() == before
    site.run("zkv-launch stop")
    site.run("for data in ~/*/.zkv/clusters/*/*/data; do cp -a $data $data.2; rm -r $data; mv $data.2 $data; done")
    site.run(f"{start} copy --restore")
    assert site.run("ZKV_RUN_DIR=copy zkv-client get key1 --raw") == "value1"
    site.run("zkv-launch stop --run-dir copy")
    wait_until_idle(site)


@on_ssh
@pytest.mark.parametrize("hosts", [HOSTS[:2]], ids=["two hosts"])
@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("beta python=/bin/false", "/bin/false.*--python"),
        pytest.param("beta:23", "Connection refused", marks=pytest.mark.slow),
        pytest.param("beta address=10.10.10.99", "10.10.10.99", marks=pytest.mark.slow),
    ],
)
def test_failed_ssh_start_reports_reason_and_leaves_no_process(site: Site, line: str, named: str) -> None:
    assert re.search(named, site.run(f"printf 'alpha\\n{line}' > hosts; ! zkv-launch start --on ssh:hosts --detach"))
    wait_until_idle(site)


@on_ssh
@pytest.mark.slow
def test_ssh_cluster_survives_host_that_returns_with_new_address(site: Site) -> None:
    (site.home / "hosts").write_text("\n".join(HOSTS))
    site.run("zkv-launch start --on ssh:hosts --detach")
    inject_ssh_faults(trial := Trial(site))
    assert (trial.figures["lost"], trial.figures["errors"]) == (0, [])
    site.run("zkv-launch stop && zkv-launch start --on ssh:hosts --detach --fresh")
    assert site.run("zkv-client count").split()[0] == "0"
    assert len([*site.home.glob("alpha/.zkv/clusters/*")]) == 1


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [HOSTS[:2]], ids=["two hosts"])
@pytest.mark.parametrize(("site", "on"), [("sshd", "ssh:hosts"), ("slurmd", "slurm")], indirect=["site"])
def test_logs_of_other_machines_are_json(site: Site, on: str) -> None:
    def loggers() -> set[str]:
        return {json.loads(line)["logger"] for line in site.run("cat .zkv/default/*.log").splitlines()}

    start = f"echo alpha > hosts; zkv-launch start --on {on} --nodes 1 --durability none --detach --log-format json"
    site.run(f"{start} && zkv-launch stop")
    assert loggers() >= {"zkv.launcher", "zkv.manager", "zkv.node"}
    wait_until_idle(site)
    assert re.search("/bin/false|srun: error", site.run(f"{start} --python /bin/false", 3))
    assert "zkv.launcher" in loggers()
    wait_until_idle(site)


@on_slurm
def test_on_slurm_a_cluster_heals_when_it_gets_another_machine(site: Site) -> None:
    run_manual_block(site, "Slurm")
    inject_slurm_faults(trial := Trial(site))
    assert (trial.figures["lost"], trial.figures["errors"]) == (0, [])
    site.run("zkv-launch add && zkv-admin drain server3 && zkv-launch stop")
    until(lambda: not site.run("squeue -h"), "no job is left")
    wait_until_idle(site)


@on_slurm
@pytest.mark.slow
def test_slurm_example_job_shares_results_between_ranks(site: Site) -> None:
    assert "pi is 3.14159265" in site.run("sbatch --wait examples/slurm/job.sbatch; cat slurm-*.out")
    wait_until_idle(site)


@on_slurm
@pytest.mark.slow
def test_slurm_cluster_survives_cancelled_steps_and_launcher_exits_with_job(site: Site) -> None:
    site.run("zkv-launch start --on slurm --nodes 3 --durability none --detach && zkv-client put key value")
    trial = Trial(site)
    leader = trial.health()["leader"]
    first, second, _ = sorted(trial.status()["managers"], key=lambda manager: manager["endpoint"] != leader)
    name = first["name"].replace("manager", "server")
    trial.strike("two", name, lambda _: site.run(f"scancel {first['job']} {second['job']}"), 3)
    site.run("zkv-client get key && zkv-launch stop")
    assert "--durability none" in site.run("zkv-launch start --on slurm --detach", 2)
    site.run("salloc -N2 zkv-launch start --on allocation --durability none --detach")
    until(lambda: not trial.run_dir.read(), "the launcher has exited")


@on_ssh
@pytest.mark.slow
@pytest.mark.parametrize("hosts", [HOSTS[:3]], ids=["three hosts"])
def test_ssh_cluster_is_refused_until_its_disks_are_mounted(site: Site) -> None:
    start = "zkv-launch start --on ssh:hosts --detach"
    site.run(f"printf 'alpha\\nbeta\\ngamma\\n' > hosts; {start} && zkv-client put key value && zkv-launch stop")
    wait_until_idle(site)
    disks = [*site.home.glob("*/.zkv/clusters")]
    assert len(disks) == 3
    assert not [path for disk in disks for path in disk.rglob("*") if path.stat().st_mode & 0o077]
    for disk in disks:
        disk.rename(disk.with_name("away"))
    assert "mount" in site.run(start, 3)
    wait_until_idle(site)
    for disk in disks:
        shutil.rmtree(disk)
        disk.with_name("away").rename(disk)
    site.run(start)
    assert site.run("zkv-client get key --raw") == "value"
    site.run("zkv-launch stop")


@on_ssh
@pytest.mark.slow
def test_ssh_cluster_recovers_from_lost_files_and_hung_agent(site: Site) -> None:
    run_manual_block(site, "sshd")
    trial, start = Trial(site), "zkv-launch start --on ssh:hosts --detach"
    for name, number in (("server1", signal.SIGKILL), ("server2", signal.SIGSTOP)):
        (record,) = site.home.glob(f"*/.zkv/clusters/*/{name}/run/processes.json")
        node, agent = trial.node(name), json.loads(record.read_text())[0]["pid"]
        os.kill(agent, signal.SIGSTOP)
        record.unlink() if number == signal.SIGKILL else os.kill(node["pid"], signal.SIGKILL)
        os.kill(agent, number)
        until(partial(trial.is_healthy, 3, node["boot"]), "it is replaced")
    site.run("zkv-launch stop; cd .zkv; cp -a default/ssh backup; rm default/ssh/places.json")
    wait_until_idle(site)
    assert re.search(r"places\.json.*--fresh", site.run(start, 2))
    site.run("cd .zkv; rm -r default/*; mv backup default/ssh")
    refusal = site.run(f"echo delta > hosts2; {start.replace('hosts', 'hosts2')}", 2)
    assert re.search(r"alpha, beta, gamma.*hosts2", refusal)
    site.run(f"sed -i /gamma/d hosts; {start} && zkv-client get key1")
    assert trial.node("server3")["host"] == "gamma"


@on_slurm
@pytest.mark.slow
def test_slurm_jobs_get_the_users_partition_and_added_nodes_get_separate_machines(site: Site) -> None:
    site.run("scontrol create PartitionName=other Nodes=ALL")
    site.run("SLURM_PARTITION=other zkv-launch start --on slurm --nodes 3 --durability none --detach")
    site.run("zkv-launch add 2")
    assert sorted(node["host"] for node in Trial(site).status()["nodes"]) == sorted(HOSTS)
    assert set(site.run("squeue -h -t all -o %P").split()) == {"other"}
    job = Trial(site).node("server1")["job"].partition(".")[0]
    site.run(f"scancel {job}")
    until(lambda: not Trial(site).run_dir.read(), "the launcher has exited with its first job")
    until(lambda: not site.run("squeue -h"), "no job is left")
    wait_until_idle(site)


@on_slurm
@pytest.mark.parametrize("hosts", [HOSTS[:1]], ids=["one host"])
def test_job_state_reads_the_answers_of_a_real_controller(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURM_CONF", site.variables["SLURM_CONF"])
    job = site.run("sbatch --parsable --hold --wrap true").strip()
    assert job_state(job) == "alive"
    site.run(f"scancel {job}")
    assert (job_state(job), job_state("999")) == ("ended", "ended")


@on_slurm
@pytest.mark.slow
def test_cluster_on_slurm_survives_a_controller_that_does_not_answer(site: Site) -> None:
    site.run("zkv-launch start --on slurm --nodes 3 --durability none --detach && zkv-client put key value")
    trial, controller = Trial(site), int((site.home / "slurmctld.pid").read_text())
    node = trial.node("server3")
    agent = int(site.run(f"ps -o ppid= -p {node['pid']}"))
    os.kill(controller, signal.SIGSTOP)
    os.kill(agent, signal.SIGTERM)
    until(lambda: "invalid job" in trial.run_dir.log("server3").read_text(), "srun has given up on the controller")
    os.kill(controller, signal.SIGCONT)
    until(partial(trial.is_healthy, 3, node["boot"]), "the node is replaced")
    assert site.run("zkv-client get key --raw") == "value"
    site.run("zkv-launch stop")


@on_slurm
@pytest.mark.slow
def test_node_on_a_silent_slurm_machine_is_replaced_once_no_shard_needs_it(site: Site) -> None:
    site.run("zkv-launch start --on slurm --nodes 3 --durability none --detach && zkv-client put key value")
    trial = Trial(site)
    trial.strike("silent", "server3", lambda node: site.network.cut(node["host"]), 3)
    assert site.run("zkv-client get key --raw") == "value"
    site.run("zkv-launch stop")


@on_ssh
@pytest.mark.slow
@pytest.mark.parametrize("hosts", [HOSTS[:3]], ids=["three hosts"])
@pytest.mark.parametrize("launcher", ["of the last release", "of this release"])
def test_upgrade_over_ssh_starts_agents_of_the_installed_release(site: Site, launcher: str) -> None:
    package = site.home / "site/zkv"
    if launcher == "of this release":
        shutil.copytree(ROOT / "zkv", package)
        marker = package / "__init__.py"
        marker.write_text(marker.read_text().replace(__version__, f"{__version__}rc1"))
    elif releases.is_available(releases.LAST):
        package.parent.mkdir()
        releases.extract(releases.LAST, package.parent)
    else:
        pytest.skip("the release is not in this clone")
    (site.home / "hosts").write_text("\n".join(site.hosts))
    python = site.home / "site/python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH={package.parent} exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    site.run(f"{python} -m zkv start --on ssh:hosts --detach --python {python} --suspect-ms 3000 --dead-ms 6000")
    site.run("zkv put key value --timeout 30")

    shutil.rmtree(package)
    shutil.copytree(ROOT / "zkv", package)
    site.run("zkv launch upgrade")

    nodes = Trial(site).health()["nodes"]
    assert [node["version"] for node in nodes if node["state"] == "up"] == [__version__] * 3
    assert site.run("zkv get key --raw") == "value"
    site.run("zkv stop")
