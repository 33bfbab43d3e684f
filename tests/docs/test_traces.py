"""The traces of `launch/traces.py`, compared with the accepted output in `golden/`.

The traces run one after another in one home directory. Which server holds a key after a resize or a kill depends on
timing, so the script checks the servers itself, and their numbers are masked here. After an intended change run
`python -m pytest --update-golden tests/docs/test_traces.py`, and read the difference before committing it.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.process.support import NO_FAILOVER, environment
from tests.support.wording import updating

HERE = Path(__file__).resolve().parent
SCRIPT = HERE.parent.parent / "launch" / "traces.py"
LIMIT_S = 580


def masked(output: str) -> str:
    """Mask what differs between runs: pids, ports, progress, column widths, and the servers of keys."""
    output = re.sub(r"127\.0\.0\.1:\d+", "127.0.0.1:PORT", output)
    output = re.sub(r"\(pid \d+\)", "(pid PID)", output)
    output = re.sub(r"^(\w+) +\d+ +(tcp:)", r"\1 PID \2", output, flags=re.MULTILINE)
    output = re.sub(r"^starting: .*\n", "", output, flags=re.MULTILINE)
    output = re.sub(r"(?<=\S) {2,}", " ", output)
    return re.sub(r"server\d(?! PID| was drained)", "SERVER", output)


@pytest.mark.process
def test_traces_in_one_home_directory_match_golden_output() -> None:
    done = subprocess.run(
        [sys.executable, str(SCRIPT)],
        env=environment(ZKV_DEAD_MS=str(NO_FAILOVER["dead_ms"])),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    announcement, *progress = done.stderr.splitlines()
    assert re.search(r"\d+ seconds", announcement)
    assert [re.findall(r"(\d) of 5", line) for line in progress] == [["1"], ["2"], ["3"], ["4"], ["5"]]
    golden = HERE / "golden" / "traces.txt"
    if updating():
        golden.write_text(masked(done.stdout))
    assert masked(done.stdout) == golden.read_text()
