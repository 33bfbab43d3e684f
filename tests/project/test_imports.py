"""Commands import little, programs import the whole client, and no process mixes two releases."""

import re
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

import zkv
from tests.process.support import STEADY, WAIT_S, environment
from zkv import _release

PACKAGE = Path(zkv.__file__).parent
MODULES_OF_PUT = 255
FIRST_CALLS = """
import sys
from zkv import Client
imported = set(sys.modules)
with Client(sys.argv[1], timeout_s=30) as kv, kv.lock("one", 60), kv.watch("n"), kv.pipeline():
    kv.mput({"n": 1, "m": 1}, atomic=True)
    assert (kv.update("n", lambda n: n + 1), kv.transact(lambda tx: tx.get("n"))) == (2, 2)
    assert not kv.wait_for_change("missing", timeout_s=0.05)
print(*(name for name in sys.modules if name.startswith("zkv") and name not in imported))
"""


def python(code, *arguments, cwd=PACKAGE.parent):
    command = [sys.executable, "-c", code, *arguments]
    done = subprocess.run(command, cwd=cwd, env=environment(), capture_output=True, text=True, timeout=2 * WAIT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@pytest.mark.process
def test_put_imports_few_modules_and_first_calls_of_a_program_import_none():
    code = "import atexit, sys; atexit.register(lambda: print(*sys.modules)); from zkv.cli.main import main; main()"
    with zkv.LocalCluster(nodes=1, replicas=1, shards=2, **STEADY) as cluster:
        manager = f"--manager={cluster.manager}", "--timeout=30"
        of_put = [name for name in python(code, "put", "a", "1", *manager) if name.startswith("zkv")]
        assert len(of_put) <= MODULES_OF_PUT
        assert "zkv.client.async_client" not in of_put
        assert python(FIRST_CALLS, cluster.manager) == []


def test_program_that_embeds_a_command_keeps_its_garbage_collector():
    python("""
import gc, click
from zkv.cli.client import main
from zkv.cli.common.client_context import ClientContext
frozen = gc.get_freeze_count()
main(["--version"], standalone_mode=False)
ClientContext(click.Context(main), {"json_": False, "timeout": 1, "manager": "tcp://127.0.0.1:1"}).open().close()
assert gc.get_freeze_count() == frozen
""")


@cache
def imports_of(module):
    path = PACKAGE.parent / module.replace(".", "/")
    source = (path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text(encoding="utf-8")
    return re.findall(r"(?m)^ *from (zkv[\w.]+) import", re.sub(r"if TYPE_CHECKING:\n(    .*\n|\n)*", "", source))


@pytest.mark.parametrize(
    ("module", "parts"),
    [
        ("zkv.runtime.node.server", _release.FOR_MEMBERS),
        ("zkv.runtime.manager.server", _release.FOR_MEMBERS),
        ("zkv.gateway.server", _release.FOR_TOOLS),
        ("zkv.worker.child", ()),
        ("zkv.client.sync_client", ()),
    ],
)
def test_process_holds_every_module_that_it_can_import(module, parts):
    held = python(f"import sys, {module}, zkv._release as r; r.keep_sources({parts}); print(*sys.modules, *r._sources)")
    reached = [module]
    for importer in reached:
        reached += set(imports_of(importer)).difference(reached)
    assert set(reached) - set(held) == set()


@pytest.fixture
def installation(tmp_path):
    shutil.copytree(PACKAGE, tmp_path / "zkv", ignore=shutil.ignore_patterns("bench", "gateway"))
    return tmp_path


@pytest.mark.parametrize("change", ["path.unlink()", "path.write_text('raise SystemExit(9)')"])
def test_program_continues_with_its_release_and_refuses_another(installation, change):
    code = f"""
import pathlib, pickle, zkv
kv = zkv.Client("tcp://127.0.0.1:1")
for path in pathlib.Path({str(installation)!r}).rglob("*.py"):
    {change}
kv.queue("jobs"), kv.hash("users"), kv.stream("events"), zkv.AsyncClient
assert pickle.loads(pickle.dumps(zkv.Job)) is zkv.Job
try:
    import tests.checkers
except ImportError as error:
    print(type(error).__name__)
"""
    assert python(code, cwd=installation) == ["ImportError"]


def test_reinstalling_the_same_release_refuses_nothing(installation):
    python("import os, zkv; os.utime('zkv/__init__.py'); import tests.checkers", cwd=installation)
