"""The resident memory of nodes stays near their limit when the sizes of the values change."""

import platform

import pytest

from tests.process.support import STEADY
from tests.support.memory_workloads import WORKLOADS, run
from zkv.runtime.node.resident_memory import MIB, OVERHEAD_PART

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the bound holds on Linux with glibc"),
]

LIMIT_BYTES = 48 * MIB
HISTORY_BYTES = MIB
FIXED_BYTES = 14 * MIB
"""Growth is measured from an empty node, so this is less than the documented fixed overhead."""
QUICK = ("lru-grow", "backups")


@pytest.mark.parametrize(
    "name", [name if name in QUICK else pytest.param(name, marks=pytest.mark.slow) for name in WORKLOADS]
)
def test_node_under_workload_stays_within_limit_and_overhead(name):
    figures = run(WORKLOADS[name], LIMIT_BYTES, history_bytes=HISTORY_BYTES, **STEADY)
    grown = figures["peak_bytes"] - figures["empty_bytes"]
    assert grown <= (1 + OVERHEAD_PART) * LIMIT_BYTES + HISTORY_BYTES + FIXED_BYTES
    assert figures["account_bytes"] > 0.4 * LIMIT_BYTES
    assert figures["wrong"] == 0
