"""Build the release artifacts and test them in empty virtual environments, away from the sources.

This is the last step of `make release`. It builds the last commit into `dist/`, prints each check that passes with its
duration, and stops at the first failure. PYTHONS="3.12 3.14" selects the Python versions to test; the default is every
version that the package metadata lists and this machine has.

To make a release:

1. Set `__version__` in `zkv/__init__.py`, and add the date to the version's section in CHANGELOG.md.
2. Commit, and run `.ci/run` as root, which installs the system programs that the tests need.
3. Run `make release` as root. It installs torch, uWSGI and the tools for the manual, and runs the tests of all tiers
   and those with the lowest versions. It then builds `dist/` reproducibly, and tries it in an empty environment for
   each installed version of Python, or for those in `PYTHONS`.
4. Upload `dist/*` with twine, and tag the commit. Before the first upload, check that the name is free on PyPI, set
   `project_urls` in `setup.cfg`, and change the README's install command.
5. Extend `tests/compat/write_fixtures.py` by the data that the release has added, run it with the commit, and enter
   the commit and its version in `tests/compat/releases.py`. Empty `CORRECTIONS` in `test_manual_of_release.py`.
6. Set the next version and cluster version, delete the guards of the previous cluster version, and begin CHANGELOG.md
   again. Upgrade steps that stored data still needs move to `docs/operating/upgrading.md`.
"""

from __future__ import annotations

import email
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from email.message import Message
from pathlib import Path
from typing import Final
from zipfile import ZipFile

ROOT: Final = Path(__file__).resolve().parent.parent
DIST: Final = ROOT / "dist"
NOT_SHIPPED: Final = (".gitignore",)
SKIPPED_EXTRAS: Final = ("torch",)
"""Extras that would download gigabytes."""
TIMEOUT_S: Final = 900.0
"""Timeout of one command. Only a command that hangs reaches it."""

LOCAL_CLUSTER: Final = """
zkv start --nodes 3 --rep 2 --port 0 --detach
zkv mput a=1 b=2 c=3 d=4
zkv-launch kill server1
test "$(zkv-client mget a b c d | cut -d, -f2 | xargs)" = "1 2 3 4"
zkv-admin status
python -m zkv status
zkv-bench --seconds 1
zkv-launch stop --yes
"""
MANUAL_CLUSTER: Final = """
port=$(python -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
export ZKV_MANAGER=tcp://127.0.0.1:$port
trap 'kill $(jobs -p); wait' EXIT
zkv-manager --in-memory --founding --nodes 2 --replicas 2 --bind $ZKV_MANAGER &
zkv-node --name one &
zkv-node --name two &
until zkv-client put a 1; do test $SECONDS -lt 60; sleep 0.1; done
test "$(zkv-client get a --raw)" = 1
"""
PYTEST_PLUGIN: Final = """
cat > test_plugin.py << END
def test_a_key_outlives_its_primary(zkv_cluster, zkv_client):
    zkv_client.put("a", 1)
    zkv_cluster.kill(zkv_client.locate("a"))
    assert zkv_client.get("a") == 1
END
pytest -q test_plugin.py
"""
RENDER: Final = """
import sys
from readme_renderer.markdown import render
print(render(sys.stdin.read()))
"""
IMPORT_ZKV: Final = """
import importlib, pkgutil, zkv
names = [name for _, name, _ in pkgutil.walk_packages(zkv.__path__, "zkv.") if not name.endswith("__main__")]
names = [name for name in names if not name.startswith(("zkv.pytest_plugin", "zkv.monitor.web.", "zkv.integrations."))]
for name in names:  # those others need extras
    importlib.import_module(name)
print(len(names))
"""
IMPORT_PACKAGES: Final = """
import importlib, importlib.metadata, sys
homes = importlib.metadata.packages_distributions()
plain = lambda package: package.lower().replace("_", "-").replace(".", "-")
for package in map(plain, sys.argv[1:]):
    modules = [name for name, packages in homes.items() if package in map(plain, packages) and name.isidentifier()]
    assert modules, f"{package} has no module"
    for name in modules:
        importlib.import_module(name)
"""


class ReleaseError(Exception):
    """A release check failed. If a command failed, the message includes the command and its output."""


class Progress:
    """Prints each completed step with its duration."""

    def __init__(self) -> None:
        self._since = time.monotonic()

    def report(self, what: str) -> None:
        """Print a step with the time since the previous one."""
        now = time.monotonic()
        print(f"{now - self._since:7.1f} s  {what}", flush=True)
        self._since = now


class Environment:
    """A new virtual environment. Its commands run in its own directory, so they cannot import the sources."""

    def __init__(self, directory: Path, python: str, *packages: str) -> None:
        self.directory = directory
        run([python, "-m", "venv", str(directory)])
        self.run("python", "-m", "pip", "install", "-qq", "--disable-pip-version-check", *packages)

    def run(self, *command: str, cwd: Path | None = None, stdin: str = "", **variables: str) -> str:
        """Run a command in this environment and return its output."""
        inherited = {
            name: text for name, text in os.environ.items() if not name.startswith(("ZKV", "PYTHON", "VIRTUAL"))
        }
        inherited["PATH"] = os.pathsep.join((str(self.directory / "bin"), inherited["PATH"]))
        return run(list(command), cwd or self.directory, stdin, inherited | variables)

    def script(self, commands: str) -> str:
        """Run a bash script that stops at the first failing command, and return its output."""
        cluster = str(self.directory / "cluster")
        try:
            return self.run("bash", "-euxo", "pipefail", "-c", commands, ZKV_RUN_DIR=cluster)
        finally:
            # A script that failed may have left a detached cluster running.
            with suppress(ReleaseError):
                self.run("zkv-launch", "stop", "--yes", ZKV_RUN_DIR=cluster)


def run(command: list[str], cwd: Path = ROOT, stdin: str = "", environment: dict[str, str] | None = None) -> str:
    """Run a command and return its output. Raises ReleaseError if it fails."""
    try:
        done = subprocess.run(
            command,
            cwd=cwd,
            env=environment,
            input=stdin,
            text=True,
            timeout=TIMEOUT_S,
            capture_output=True,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ReleaseError(str(error)) from None
    if done.returncode != 0:
        raise ReleaseError(f"{done.stdout}{done.stderr}\n`{shlex.join(command)}` exited with status {done.returncode}")
    return done.stdout


def build(work: Path, progress: Progress) -> tuple[Path, Path]:
    """Build the last commit into dist/ and check the artifacts. Return the wheel and the unpacked sdist."""
    tools = Environment(work / "tools", sys.executable, "build", "twine", "readme-renderer[md]")
    progress.report("build and twine are installed")

    sources = work / "sources"
    sources.mkdir()
    # The wheel records file permissions, so use those of a normal checkout.
    run(["git", "-c", "tar.umask=022", "archive", "--output", str(work / "sources.tar"), "HEAD"])
    run(["tar", "-xf", str(work / "sources.tar"), "-C", str(sources)])
    # The wheel records file times. Using the commit time makes the build reproducible.
    epoch = run(["git", "log", "-1", "--format=%ct"]).strip()
    shutil.rmtree(DIST, ignore_errors=True)
    tools.run("python", "-m", "build", "--outdir", str(DIST), cwd=sources, SOURCE_DATE_EPOCH=epoch)
    (wheel,), (sdist,) = DIST.glob("*.whl"), DIST.glob("*.tar.gz")
    progress.report(" and ".join(f"dist/{path.name} ({path.stat().st_size / 1000:.0f} kB)" for path in (wheel, sdist)))

    tools.run("python", "-m", "build", "--wheel", "--outdir", str(work), cwd=sources, SOURCE_DATE_EPOCH=epoch)
    if (work / wheel.name).read_bytes() != wheel.read_bytes():
        raise ReleaseError("the sdist does not build the same wheel as the repository")
    progress.report("the sdist builds the same wheel as the repository, byte for byte")

    run(["tar", "-xzf", str(sdist), "-C", str(work)])
    unpacked = work / sdist.name.removesuffix(".tar.gz")
    files = [name for name in run(["git", "ls-files"]).splitlines() if not name.startswith(NOT_SHIPPED)]
    if missing := [name for name in files if not (unpacked / name).exists()]:
        raise ReleaseError(f"MANIFEST.in leaves out {', '.join(missing)}")
    progress.report(f"the sdist has all {len(files)} files of the repository")

    tools.run("twine", "check", "--strict", str(wheel), str(sdist))
    page = tools.run("python", "-c", RENDER, stdin=str(metadata_of(wheel).get_payload()))
    if broken := re.findall(r'(?:href|src)="(?!https?:|#)([^"]*)"', page):
        raise ReleaseError(f"these relative links in the description would be broken on PyPI: {', '.join(broken)}")
    progress.report(
        "the metadata is complete, and the description renders without relative links (twine check --strict)"
    )
    return wheel, unpacked


def metadata_of(wheel: Path) -> Message:
    """Return the wheel's METADATA file, parsed."""
    with ZipFile(wheel) as archive:
        (name,) = (name for name in archive.namelist() if name.endswith(".dist-info/METADATA"))
        return email.message_from_string(archive.read(name).decode())


def find_python(version: str) -> str | None:
    """Return the command for a Python version, or None if this machine does not have it."""
    if version == f"{sys.version_info.major}.{sys.version_info.minor}":
        return sys.executable
    command = f"python{version}"
    try:
        run([command, "--version"])  # pyenv also has shims for versions that are not active
    except ReleaseError:
        return None
    return command


def check_wheel(wheel: Path, python: str, directory: Path, progress: Progress) -> None:
    """Install the wheel with only its required dependencies, and run each command."""
    venv = Environment(directory, python, str(wheel))
    packages = venv.run("python", "-m", "pip", "list", "--format=freeze", "--disable-pip-version-check").splitlines()
    progress.report(f"installs into an empty environment, which then has {len(packages)} packages")
    progress.report(f"{venv.run('python', '-c', IMPORT_ZKV).strip()} modules import")

    version = metadata_of(wheel)["Version"]
    commands = sorted(path.name for path in (directory / "bin").glob("zkv*"))
    for command in commands:
        venv.run(command, "--help")
        if version not in venv.run(command, "--version"):
            raise ReleaseError(f"`{command} --version` does not print {version}")
    progress.report(f"{', '.join(commands)}: --help, --version")

    venv.script(LOCAL_CLUSTER)
    progress.report("zkv, zkv-launch, zkv-client, zkv-admin, zkv-bench: no key is lost when one of 3 nodes is killed")
    venv.script(MANUAL_CLUSTER)
    progress.report("zkv-manager, zkv-node: two nodes started manually form a cluster")
    progress.report(f"python -m zkv.demo: {venv.run('python', '-m', 'zkv.demo').splitlines()[-1]}")


def check_extra(wheel: Path, extra: str, python: str, directory: Path, progress: Progress) -> Environment:
    """Install the wheel with one extra, import the extra's packages, and return the environment."""
    wanted = [line for line in metadata_of(wheel).get_all("Requires-Dist", []) if f'extra == "{extra}"' in line]
    names = [re.split(r"[^\w.-]", line)[0] for line in wanted]
    venv = Environment(directory, python, f"{wheel}[{extra}]")
    venv.run("python", "-c", IMPORT_PACKAGES, *names)
    progress.report(f"zkv[{extra}] installs, and {', '.join(names)} import")
    return venv


def check_dev_tools(venv: Environment, sdist: Path, progress: Progress) -> None:
    """Run the checks that need the `dev` extra: the pytest plugin, and the unit tests in the sdist."""
    venv.script(PYTEST_PLUGIN)
    progress.report("the pytest plugin starts a cluster for a test")
    printed = venv.run("pytest", "-q", "--numprocesses", "auto", "--dist", "loadfile", "tests/unit", cwd=sdist)
    progress.report(f"unit tests: {printed.splitlines()[-1].partition(' in ')[0]}")


def remaining_steps(version: str) -> list[str]:
    """Return what remains to be done before this version can be published."""
    missing = []
    if run(["git", "status", "--porcelain"]):
        missing.append("commit the uncommitted changes, which this build does not include")
    if not re.search(rf"^## {re.escape(version)}\b", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE):
        missing.append(f"add a section for {version} to CHANGELOG.md")
    return missing


def release(versions: list[str]) -> None:
    """Build the artifacts and check them on the given Python versions, or on all supported ones that are installed."""
    if missing := [version for version in versions if not find_python(version)]:
        raise ReleaseError(f"this machine does not have Python {', '.join(missing)}")
    progress = Progress()
    with tempfile.TemporaryDirectory(prefix="zkv-release-") as name:
        work = Path(name)
        wheel, sdist = build(work, progress)
        metadata = metadata_of(wheel)
        supported = re.findall(r"Python :: (3\.\d+)", "\n".join(metadata.get_all("Classifier", [])))
        for version in versions or supported:
            python = find_python(version)
            if not python:
                print(f"\nPython {version} was skipped: it is not installed")
                continue
            print(f"\n{run([python, '--version']).strip()}")
            check_wheel(wheel, python, work / version, progress)
            for extra in metadata.get_all("Provides-Extra", []):
                if extra in SKIPPED_EXTRAS:
                    print(f"zkv[{extra}] was skipped: it would download gigabytes")
                    continue
                venv = check_extra(wheel, extra, python, work / f"{version}-{extra}", progress)
                if extra == "dev":
                    check_dev_tools(venv, sdist, progress)
    print(
        f"\ndist/ has zkv {metadata['Version']}.",
        *(f"Before publishing: {what}." for what in remaining_steps(metadata["Version"])),
    )


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # so that temporary directories are removed
    try:
        release(sys.argv[1:])
    except ReleaseError as error:
        sys.exit(f"\n{error}")
    except KeyboardInterrupt:
        sys.exit(130)
