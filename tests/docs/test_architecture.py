"""The page on the architecture names the modules through which a lone put really passes."""

import re
import sys
from pathlib import Path

import zkv
from tests.sim.quiet_programs import SETTINGS, QuietPrograms
from tests.support.hosts import on_host

ROOT = Path(zkv.__file__).parents[1]
PAGE = ROOT / "docs/internals/architecture.md"
GENERAL_PATH = {f"zkv/core/node/serving/{name}.py" for name in ("dispatcher", "decision", "executor")}


def core_modules_in(heading):
    section = PAGE.read_text(encoding="utf-8").partition(f"### {heading}\n")[2].partition("\n#")[0]
    return set(re.findall(r"zkv/core/[\w/]+\.py", section))


async def modules_of(call):
    """Return the files whose functions run in the client and the nodes during a call."""
    files = set()
    sys.setprofile(lambda frame, event, argument: files.add(frame.f_code.co_filename))
    try:
        await call()
    finally:
        sys.setprofile(None)
    return {file.removeprefix(f"{ROOT}/") for file in files}


@on_host(QuietPrograms, SETTINGS, timeout_s=3.0)
async def test_lone_put_takes_the_fast_path_and_the_first_put_the_general_one(part):
    def put():
        return part.kv.put("user:42", 1)

    first = await modules_of(put)
    for _ in range(9):  # until the direct connections are open
        await put()
    lone = await modules_of(put)
    assert lone >= core_modules_in("A lone put") > {"zkv/core/node/serving/fast_path/writes.py"}
    assert first & core_modules_in("The general path") >= GENERAL_PATH
    assert not GENERAL_PATH & lone
