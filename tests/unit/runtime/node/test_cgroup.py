"""Memory limits of cgroups, read from files in a temporary directory."""

import logging
from types import SimpleNamespace

import pytest

from zkv.runtime.node import load_meter
from zkv.runtime.node.cgroup import Cgroup
from zkv.runtime.node.resident_memory import MIB, WARN_MS, CgroupWarning, largest_limit_bytes, overhead_bytes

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


@pytest.mark.parametrize(
    ("limit_mib", "allowed", "warnings"),
    [(200, 320 * MIB, 0), (200, 319 * MIB, 1), (0, 320 * MIB, 1), (0, "max", 0), (200, "max", 0), (1, MIB, 1)],
)
def test_warning_when_node_can_outgrow_cgroup_is_logged_once(tmp_path, caplog, limit_mib, allowed, warnings):
    warning = CgroupWarning(cgroup_of(tmp_path, "0::/", V2, {"memory.max": allowed}))
    state = SimpleNamespace(limit_bytes=limit_mib * MIB, history_bytes=16 * MIB, is_configured=True)
    for check in range(3):
        warning.check(state, check * WARN_MS)
    assert [record.levelno for record in caplog.records] == [logging.WARNING] * warnings
    assert state.limit_bytes == limit_mib * MIB


def test_largest_limit_with_its_overhead_fits_exactly():
    limit = largest_limit_bytes(1024 * MIB, 16 * MIB)
    assert 1024 * MIB - 2 <= limit + overhead_bytes(limit, 16 * MIB) <= 1024 * MIB
    assert largest_limit_bytes(MIB, 16 * MIB) == 0
