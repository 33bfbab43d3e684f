"""Releasing the allocators' free memory. Each test runs in its own interpreter."""

import json
import os
import platform
import subprocess
import sys

import pytest

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(
        platform.libc_ver()[0] != "glibc" or os.sysconf("SC_PAGE_SIZE") != 4096 or sys.version_info >= (3, 14),
        reason="needs glibc, pages of 4 KiB and a known version of pymalloc",
    ),
]

PROGRAM = """
import json, sys
from zkv.runtime.node.allocator import Pools, disable_huge_pages, trim_heap

def mib():
    return [int(pages) // 256 for pages in open("/proc/self/statm").read().split()[:2]]

def value(number):
    return str(number).encode().ljust(size)

size, rounds, kept = int(sys.argv[1]), int(sys.argv[2]), {}
disable_huge_pages()
pools, before = Pools(), mib()
for _ in range(rounds):
    values = [value(number) for number in range(40_000_000 // size)]
    kept = {number: values[number] for number in range(0, len(values), 400_000 // size)}
    del values
    pinned = mib()[1] - before[1]
    for step, _ in enumerate(pools.release(2**30)):
        churn = [value(number) for number in range(step % 3)]
    trim_heap()
    assert all(kept[number] == value(number) for number in kept)
address_space, resident = (now - then for now, then in zip(mib(), before))
print(json.dumps(dict(supported=pools.supported, pinned=pinned, resident=resident, address_space=address_space)))
"""


def run(size, rounds=1, allocator="pymalloc"):
    command = [sys.executable, "-c", PROGRAM, str(size), str(rounds)]
    return json.loads(subprocess.check_output(command, env=os.environ | {"PYTHONMALLOC": allocator}, timeout=120))


@pytest.mark.parametrize("size", [200, 470, 4000])
def test_release_with_scattered_survivors_frees_remaining_memory(size):
    result = run(size)
    assert result["pinned"] > 35
    assert result["resident"] < 10


def test_release_repeated_keeps_address_space_bounded():
    result = run(400, rounds=8)
    assert result["resident"] < 10
    assert result["address_space"] < 200  # 8 rounds of 45 MiB each without recycling


@pytest.mark.parametrize("allocator", ["malloc", "pymalloc_debug"])
def test_pools_with_other_allocator_are_unsupported(allocator):
    assert run(400, allocator=allocator)["supported"] is False
