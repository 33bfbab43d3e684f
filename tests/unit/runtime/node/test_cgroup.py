"""Memory limits of cgroups, read from files in a temporary directory."""

import logging

import pytest

from zkv.runtime.interpreter import python_command
from zkv.runtime.node import container_share, load_meter
from zkv.runtime.node.cgroup import Cgroup
from zkv.runtime.node.container_share import UNLIMITED_MEASURE_MS, ContainerShare
from zkv.runtime.node.resident_memory import MIB, largest_limit_bytes, overhead_bytes

V1, V2 = "cgroup cgroup rw,cpu,memory", "cgroup2 cgroup2 rw"


def cgroup_of(directory, membership, kind, files, root="/"):
    mount = directory / "cgroup fs"
    for name, text in files.items():
        (mount / name).parent.mkdir(parents=True, exist_ok=True)
        (mount / name).write_text(f"{text}\n")
    escaped = str(mount).replace(" ", r"\040")
    (directory / "cgroup").write_text(f"9:name=systemd:/other\n{membership}\n")
    (directory / "mountinfo").write_text(
        f"20 1 8:1 / / rw - ext4 /dev/sda1 rw\n30 20 0:30 {root} {escaped} rw,relatime shared:4 - {kind}\n"
    )
    return Cgroup(directory)


def test_cgroup_v2_nested_uses_lowest_limit_and_least_room(tmp_path):
    files = {
        "pods/memory.max": 1000,
        "pods/memory.current": 990,
        "pods/memory.stat": "anon 900\nfile 90\ninactive_file 60\nactive_file 20",
        "pods/a/memory.max": 500,
        "pods/a/memory.current": 100,
        "pods/a/node/memory.max": "max",
        "pods/b/memory.max": 1,
    }
    cgroup = cgroup_of(tmp_path, "0::/pods/a/node", V2, files)
    assert (cgroup.limit_bytes(), cgroup.free_bytes()) == (500, 90)


def test_cgroup_v1_mounted_from_container_root_finds_limit(tmp_path):
    files = {
        "memory.limit_in_bytes": 1000,
        "memory.usage_in_bytes": 700,
        "memory.stat": "inactive_file 1\ntotal_inactive_file 200\ntotal_active_file 100",
    }
    cgroup = cgroup_of(tmp_path, "4:cpu,memory:/docker/abc\n0::/", V1, files, root="/docker/abc")
    assert (cgroup.limit_bytes(), cgroup.free_bytes()) == (1000, 600)


def test_cgroup_v1_inherits_the_limit_of_an_ancestor_that_the_container_cannot_see(tmp_path):
    files = {
        "memory.limit_in_bytes": 9223372036854771712,
        "memory.usage_in_bytes": 700,
        "memory.stat": "hierarchical_memory_limit 1000\ntotal_inactive_file 200",
    }
    cgroup = cgroup_of(tmp_path, "4:memory:/ecs/task/abc", V1, files, root="/ecs/task/abc")
    assert (cgroup.limit_bytes(), cgroup.free_bytes()) == (1000, 500)


@pytest.mark.parametrize(("highest", "high", "expected"), [("max", 400, 400), (500, 400, 400), (300, 400, 300)])
def test_cgroup_v2_counts_the_limit_at_which_the_kernel_throttles(tmp_path, highest, high, expected):
    cgroup = cgroup_of(tmp_path, "0::/", V2, {"memory.max": highest, "memory.high": high, "memory.current": 100})
    assert (cgroup.limit_bytes(), cgroup.free_bytes()) == (expected, expected - 100)


@pytest.mark.parametrize(
    ("membership", "kind", "files"),
    [
        ("0::/", V2, {"memory.max": "max"}),
        ("0::/", V2, {"memory.max": "-5 or so"}),
        ("0::/gone", V2, {}),
        ("0::/../sibling", V2, {"memory.max": 1000}),
        ("4:memory:/", V1, {"memory.limit_in_bytes": 9223372036854771712}),
        ("4:memory:/", "cgroup cgroup rw,pids", {"memory.limit_in_bytes": 1000}),
        ("nonsense", V2, {"memory.max": 1000}),
    ],
)
def test_cgroup_unlimited_or_unreadable_has_no_limit(tmp_path, membership, kind, files):
    cgroup = cgroup_of(tmp_path, membership, kind, files)
    assert (cgroup.limit_bytes(), cgroup.free_bytes()) == (None, None)


def test_cgroup_without_proc_has_no_limit(tmp_path):
    assert Cgroup(tmp_path / "missing").limit_bytes() is None


@pytest.mark.parametrize(
    ("machine", "limit", "used", "free"),
    [(5000, 1000, 400, 600), (50, 1000, 400, 50), (0, 1000, 400, 600), (5000, 1000, 1200, 1), (5000, "max", 9, 5000)],
)
def test_free_bytes_in_cgroup_is_lower_of_machine_and_cgroup(tmp_path, monkeypatch, machine, limit, used, free):
    monkeypatch.setattr(load_meter, "available_bytes", lambda: machine)
    assert load_meter.free_bytes(cgroup_of(tmp_path, "0::/", V2, {"memory.max": limit, "memory.current": used})) == free


def test_caches_of_the_kernel_count_as_free(tmp_path):
    v1 = {"memory.limit_in_bytes": 1000, "memory.usage_in_bytes": 700, "memory.kmem.usage_in_bytes": 300}
    assert cgroup_of(tmp_path, "4:memory:/", V1, v1).free_bytes() == 600
    v2 = {"memory.max": 1000, "memory.current": 700, "memory.stat": "slab_reclaimable 300\nslab_unreclaimable 50"}
    assert cgroup_of(tmp_path, "0::/", V2, v2).free_bytes() == 600


class Heap:
    history_bytes = 16 * MIB
    chosen_limit_bytes = 0
    is_configured = True

    def set_ceiling(self, ceiling_bytes, *, backfill_bytes):
        self.ceiling_bytes = ceiling_bytes
        self.backfill_bytes = backfill_bytes


@pytest.mark.parametrize(
    ("allowed_mib", "used_mib", "pids", "ceiling_mib", "backfill_mib"),
    [
        pytest.param(320, 30, "", 200, 266, id="alone"),
        pytest.param(440, 150, "0\n3", 200, 266, id="beside 120 MiB of other processes"),
        pytest.param(1080, 210, "1\n2\n3", 200, 846, id="one of three nodes"),
        pytest.param(100, 90, "", 1, 0, id="too small"),
    ],
)
def test_nodes_divide_what_other_processes_leave(
    tmp_path, monkeypatch, allowed_mib, used_mib, pids, ceiling_mib, backfill_mib
):
    monkeypatch.setattr(container_share, "is_node", lambda pid: pid in (1, 2))
    monkeypatch.setattr(container_share, "anonymous_bytes", lambda pid: 30 * MIB)
    files = {"memory.max": allowed_mib * MIB, "memory.current": used_mib * MIB, "unit/cgroup.procs": pids}
    heap = Heap()
    ContainerShare(cgroup_of(tmp_path, "0::/unit", V2, files)).update(heap, 0)
    assert (heap.ceiling_bytes, heap.backfill_bytes) == (ceiling_mib * MIB, backfill_mib * MIB)


def test_ceiling_follows_the_cgroup_but_ignores_small_changes(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(container_share, "anonymous_bytes", lambda pid: 0)
    share = ContainerShare(cgroup_of(tmp_path, "0::/", V2, {"memory.max": "max"}))
    heap = Heap()
    heap.chosen_limit_bytes = 300 * MIB
    ceilings = []
    for step, allowed in enumerate(["max", 320 * MIB, 321 * MIB, 560 * MIB, "max"]):
        (tmp_path / "cgroup fs" / "memory.max").write_text(str(allowed))
        share.update(heap, step * UNLIMITED_MEASURE_MS)
        ceilings.append(heap.ceiling_bytes / MIB)
    assert ceilings == [0, 200, 200, 400, 0]
    assert heap.backfill_bytes is None
    assert [record.levelno for record in caplog.records] == [logging.WARNING]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (python_command("zkv.cli.node", "--name", "server1"), True),
        (["/opt/bin/python3", "/opt/bin/zkv-node"], True),
        (["python", "/usr/local/bin/zkv", "node"], True),
        (["python", "-m", "zkv", "node"], True),
        (python_command("zkv.cli.manager"), False),
        (["timeout", "5", "zkv", "node"], False),
        ([""], False),
        ([], False),
    ],
)
def test_nodes_are_recognised_however_they_were_started(monkeypatch, arguments, expected):
    monkeypatch.setattr(container_share, "arguments_of", lambda pid: arguments)
    assert container_share.is_node(1) is expected


def test_largest_limit_with_its_overhead_fits_exactly():
    limit = largest_limit_bytes(1024 * MIB, 16 * MIB)
    assert 1024 * MIB - 2 <= limit + overhead_bytes(limit, 16 * MIB) <= 1024 * MIB
    assert largest_limit_bytes(MIB, 16 * MIB) == 0
