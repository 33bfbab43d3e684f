"""Children find the packages that their parent has found, and a program without an interpreter is refused."""

import os
import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

import pytest

import zkv
from tests.process.support import STEADY, WAIT_S, environment
from zkv import LocalCluster
from zkv.errors import LaunchError

pytestmark = pytest.mark.process

HOME = Path(zkv.__file__).parent.parent
PACKAGES = sysconfig.get_path("purelib")
PROGRAM = f"""
import zkv
from zkv.cli.main import main

with zkv.LocalCluster(1, shards=4, **{STEADY}) as cluster, cluster.client() as kv:
    kv.queue("jobs").put(1)
    main(["worker", "tasks:run", "--queue=jobs", "--burst", "--manager", cluster.manager], standalone_mode=False)
"""
TASKS = """
import os

def run(job):
    print("the job has run with", sorted(name for name in os.environ if name in ("PYTHONPATH", "_ZKV_SETUP")))
"""
DONE = "the job has run with []"


def run_python(python, *arguments, cwd):
    variables = {name: value for name, value in environment().items() if name not in ("PYTHONPATH", "_ZKV_SETUP")}
    done = subprocess.run(
        [python, *arguments], cwd=cwd, env=variables, capture_output=True, text=True, timeout=4 * WAIT_S, check=False
    )
    return done.stdout + done.stderr


@pytest.fixture
def bare_python(tmp_path):
    venv.create(tmp_path / "bare", symlinks=True)
    return tmp_path / "bare/bin/python"


@pytest.mark.parametrize("where", ["[:0]", "[99:]"], ids=["in front", "at the end"])
def test_packages_that_only_the_search_path_has_reach_all_children(tmp_path, bare_python, where):
    (tmp_path / "application").mkdir()
    (tmp_path / "application/tasks.py").write_text(TASKS)
    paths = [str(HOME), PACKAGES, str(tmp_path / "application")]
    assert DONE in run_python(bare_python, "-c", f"import sys; sys.path{where} = {paths}{PROGRAM}", cwd=tmp_path)


def test_zip_application_starts_a_cluster_and_a_worker(tmp_path, bare_python):
    imports = "import zkv.gateway.lua.pool, zkv.monitor.web.page"
    pytest.importorskip("nicegui")
    with zipfile.ZipFile(tmp_path / "application.pyz", "w") as archive:
        for file in (HOME / "zkv").rglob("*"):
            if "__pycache__" not in file.parts:
                archive.write(file, file.relative_to(HOME))
        archive.writestr("tasks.py", TASKS)
        archive.writestr("__main__.py", f"import sys; sys.path.append({PACKAGES!r}); {imports}{PROGRAM}")
    assert DONE in run_python(bare_python, "application.pyz", cwd=tmp_path)


@pytest.mark.parametrize("cwd", ["scripts", "."])
def test_modules_beside_a_script_shadow_nothing_in_servers(tmp_path, cwd):
    (tmp_path / "scripts").mkdir()
    for name in ("sqlite3", "click", "sitecustomize"):
        (tmp_path / f"scripts/{name}.py").write_text("raise SystemExit('shadowed')")
    script = tmp_path / "scripts/start.py"
    script.write_text(f"import zkv; zkv.LocalCluster(1, shards=4, **{STEADY}).close(); print('done')")
    assert run_python(sys.executable, script, cwd=tmp_path / cwd) == "done\n"


def test_first_error_of_the_launcher_is_shown(tmp_path, monkeypatch):
    (tmp_path / "msgpack.py").write_text("raise ImportError('this package is broken')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with pytest.raises(LaunchError, match="this package is broken"):
        LocalCluster(1)


@pytest.mark.parametrize(
    ("name", "value"), [("frozen", True), ("executable", ""), ("executable", None), ("executable", "/usr/bin/uwsgi")]
)
def test_program_without_an_interpreter_is_refused(monkeypatch, name, value):
    monkeypatch.setattr(sys, name, value, raising=False)
    with pytest.raises(LaunchError, match="cannot start its processes"):
        LocalCluster(1)


def test_commands_of_a_frozen_program_are_refused_before_they_change_data(tmp_path):
    frozen = (sys.executable, "-c", "import sys; sys.frozen = True; from zkv.cli.main import main; main()")
    with LocalCluster(1, shards=4, data_dir=tmp_path / "data") as cluster:
        worker = ("worker", "builtins:print", "--queue=jobs", "--burst", f"--manager={cluster.manager}")
        assert "frozen program" in run_python(*frozen, *worker, cwd=tmp_path)
    start = ("start", "--fresh", "--port=0", "--run-dir=run", "--data-dir=data")
    assert "frozen program" in run_python(*frozen, *start, cwd=tmp_path)
    assert os.path.exists(tmp_path / "data/plan.json")
