"""The traces of `launch/traces.py`, compared with the accepted output in `golden/`.

Which server holds a key depends on the servers' names alone, so the output is the same each time, except for pids,
ports and directories. Only after a kill does it depend on timing, because copies and primaries move while the commands
run. After an intended change run `python -m pytest --update-golden tests/docs/test_traces.py`, and read the
difference before committing it.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.process.support import NO_FAILOVER, WAIT_S, environment
from tests.support.wording import updating

TRACES = (
    "one-node",
    pytest.param("five-nodes", marks=pytest.mark.slow),
    "three-nodes",
    pytest.param("seven-nodes-in-turn", marks=pytest.mark.slow),
    pytest.param("seven-nodes-at-once", marks=pytest.mark.slow),
)
HERE = Path(__file__).resolve().parent
SCRIPT = HERE.parent.parent / "launch" / "traces.py"


def masked(output: str) -> str:
    """Mask what differs between runs: pids, ports, the directory, column widths, and servers after a kill."""
    output = re.sub(r"127\.0\.0\.1:\d+", "127.0.0.1:PORT", output)
    output = re.sub(r"\(pid \d+\)", "(pid PID)", output)
    output = re.sub(r"^(\w+) +\d+ +(tcp:)", r"\1 PID \2", output, flags=re.MULTILINE)
    output = re.sub(r"[^\s=]*/zkv-trace-\w+", "DIR", output)
    output = re.sub(r"(?<=\S) {2,}", " ", output)
    before, kill, after = output.partition("$ zkv launch kill")
    return before + kill + re.sub(r", server\d$", ", SERVER", after, flags=re.MULTILINE)


@pytest.mark.process
@pytest.mark.parametrize("name", TRACES)
def test_trace_matches_golden_output(name: str) -> None:
    done = subprocess.run(
        [sys.executable, str(SCRIPT), name],
        env=environment(ZKV_DEAD_MS=str(NO_FAILOVER["dead_ms"])),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=4 * WAIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    golden = HERE / "golden" / f"{name}.txt"
    if updating():
        golden.write_text(masked(done.stdout))
    assert masked(done.stdout) == golden.read_text()
