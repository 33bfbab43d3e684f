"""The alerts about memory, quotas, queues, disks and backups."""

from contextlib import suppress

import pytest

from tests.process.support import WAIT_S, eventually, run, succeed
from zkv import OutOfMemory, ZkvError

pytestmark = pytest.mark.process

LIMIT, VALUE = 4 * 2**20, bytes(20_000)


def fill(kv, part, prefix="key", **options):
    for number in range(int(part * LIMIT / len(VALUE))):
        kv.put(f"{prefix}{number}", VALUE, **options)


def test_quota_and_memory_have_separate_alerts_that_stay_without_traffic(watched):
    cluster, alerts = watched(1, memory_limit=LIMIT)
    cluster.set_namespace("orders", quota="1MiB")
    cluster.set_namespace("cache", quota="64KiB", eviction="lru")
    with (
        cluster.client(namespace="orders", timeout_s=WAIT_S) as orders,
        cluster.client(namespace="cache", timeout_s=WAIT_S) as cache,
    ):
        with pytest.raises(OutOfMemory):
            fill(orders, 1)
        alerts.expect("ZkvQuotaReached", repeating="zkv_memory_refusals_total")
        alerts.wait_for('zkv_namespace_full{namespace="orders"}')
        eventually(lambda: not alerts.scrape()['zkv_namespace_refusing{namespace="orders"}'], "no recent refusal")
        alerts.expect("ZkvQuotaReached")
        cluster.set_namespace("orders", quota="1GiB")
        fill(cache, 0.1)
        fill(orders, 0.82)
        alerts.expect("ZkvMemoryShort")
        with pytest.raises(OutOfMemory):
            fill(orders, 1)
        alerts.expect("ZkvWritesRefused")
        orders.flush("")
        alerts.expect()


@pytest.mark.parametrize("policy", ["lru", "ttl", "overflow"])
def test_full_node_raises_an_alert_only_for_data_that_it_cannot_free(watched, tmp_path, policy):
    options = {"overflow": "disk", "data_dir": tmp_path / "data"} if policy == "overflow" else {"eviction": policy}
    cluster, alerts = watched(1, memory_limit=LIMIT, **options)
    with cluster.client(timeout_s=WAIT_S) as kv:
        fill(kv, 1.5, ttl_s=3600)
        alerts.wait_for('zkv_memory_bytes{node="server1"}', 0.6 * LIMIT)
        alerts.expect()
        if policy == "lru":
            for _ in range(int(0.83 * LIMIT / len(VALUE))):
                kv.queue("mail").put(VALUE)
            alerts.expect("ZkvMemoryShort")
        elif policy == "ttl":
            fill(kv, 0.83, "lasting")
            alerts.expect("ZkvMemoryShort")
        else:
            with suppress(OutOfMemory):
                for batch in range(1000):
                    kv.mput({f"small{batch}/{number}": bytes(200) for number in range(100)})
            alerts.expect("ZkvWritesRefused")
        kv.flush("")
        alerts.expect()


def test_alerts_of_queues_and_groups(watched):
    cluster, alerts = watched(1)
    with cluster.client(timeout_s=WAIT_S) as kv:
        mail, orders = kv.queue("mail", tries=1), kv.stream("orders")
        billing = orders.group("billing", tries=1)
        mail.put("letter")
        orders.add_many(["lamp", "desk"], ids=["1-0", "2-0"])
        alerts.expect("ZkvJobsWaiting", within=67)
        with suppress(LookupError), mail.take():
            raise LookupError
        alerts.expect("ZkvDeadLetters")
        mail.revive(*mail.dead())
        with mail.take(), suppress(LookupError), billing.take():
            raise LookupError
        alerts.expect("ZkvGroupDeadLetters")
        billing.revive(*billing.dead())
        orders.discard("2-0")
        alerts.expect("ZkvGroupLosesEntries", repeating="zkv_group_trimmed_entries")
        alerts.expect(within=16)


def test_each_fault_of_a_disk_raises_its_alerts(watched, faults, tmp_path):
    cluster, alerts = watched(1, data_dir=tmp_path / "data", durability="disk", dead_ms=60_000)

    def expect(fault, *names, **options):
        (faults / fault).touch()
        try:
            with suppress(ZkvError):
                kv.put(fault, 1, timeout_s=WAIT_S if fault == "slow_disk" else 1)
            alerts.expect(*names, **options)
        finally:
            (faults / fault).unlink()
        alerts.expect()

    with cluster.client(timeout_s=WAIT_S) as kv:
        expect("slow_disk", "ZkvCommitsSlow", repeating="zkv_commit_duration_seconds")
        expect("hung_disk", "ZkvDiskStalled")
        expect("full_disk", "ZkvDiskTrouble", repeating="zkv_memory_refusals_total")
        expect("failed_disk", "ZkvNodeDown", "ZkvShardsLost")


def test_backups_from_a_new_host_each_time_are_one_schedule(watched, tmp_path):
    cluster, alerts = watched(1)
    directory, away = tmp_path / "backups", tmp_path / "away"

    def back_up(host, every="1h"):
        options = ("--once", f"--backup-dir={directory}", f"--backup-every={every}", "--backup-keep=1")
        return run("admin", "backup", *options, f"--manager={cluster.manager}", SLURMD_NODENAME=host).returncode

    def hosts():
        return [schedule["name"].partition(":")[0] for schedule in cluster.health()["backups"]]

    with cluster.client(timeout_s=WAIT_S) as kv:
        fill(kv, 1)
        assert (back_up("pod1"), back_up("pod2")) == (0, 0)
        directory.rename(away)
        directory.touch()
        assert back_up("pod3") == 3
        alerts.expect("ZkvBackupFailed")
        directory.unlink()
        away.rename(directory)
        kv.flush("")
    assert back_up("pod4") == 0
    alerts.expect("ZkvBackupShrank")
    next(directory.glob("*.protected")).with_suffix("").unlink()
    assert back_up("pod5") == 0
    alerts.expect()
    assert hosts() == ["pod1"]

    # A host with another disk at the same path must not hide that the first one has stopped.
    directory.rename(away)
    assert back_up("other") == 0
    directory.rename(tmp_path / "other")
    away.rename(directory)
    assert back_up("pod1") == 0
    directory.rename(away)
    (tmp_path / "other").rename(directory)
    assert back_up("other") == 0
    assert hosts() == ["other", "pod1"]

    succeed("admin", "backup", "--forget", f"--manager={cluster.manager}")
    assert back_up("pod6", every="0.1") == 0
    alerts.expect("ZkvBackupOverdue")
    overdue = f'zkv_backup_overdue{{schedule="pod6:{directory}"}}'
    eventually(lambda: back_up("pod7", every="0.1") == 0 and not alerts.scrape()[overdue], "the next pod continues")
    assert back_up("pod6") == 0  # with a long interval, so that the state lasts
    alerts.expect()
