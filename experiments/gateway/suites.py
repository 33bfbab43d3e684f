"""Run the test suites of other projects against Redis and against a gateway, and compare the results.

suites.toml has the commit, the packages and the selection of each suite. The script clones a suite from GitHub, and
installs the packages that it needs into a virtual environment. The suite then runs from its sources, in a network
namespace, because it deletes all keys of the server that it finds. Only the tests that pass on Redis count. A test of
pytest that fails is repeated once, on either server, because many tests depend on their timing.

The script needs Linux, git, iproute2, redis-server, tclsh and uv.

\b
    python experiments/gateway/suites.py
    python experiments/gateway/suites.py rq redis-py

Exit status 1 if fewer tests of a suite pass on the gateway than its `expected` in suites.toml.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from experiments.shared.progress import announced, steps
from experiments.shared.record import ROOT, experiment, record

PROGRAMS: Final = "git", "ip", "redis-server", "tclsh", "unshare", "uv"
ISOLATED: Final = "unshare", "--net", "--map-root-user", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"
"""The beginning of a command that runs in a network namespace of its own, which has only loopback."""
CACHE: Final = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
PYTEST: Final = "python -m pytest -o addopts= --tb=native --timeout=100 --junitxml=report.xml"


@dataclass(frozen=True)
class Suite:
    """One table of suites.toml, which explains the fields."""

    repository: str
    commit: str
    expected: int
    packages: list[str] = field(default_factory=list)
    port: int = 6379
    environment: list[str] = field(default_factory=list)
    pytest: str = ""
    command: str = ""
    passed: str = ""
    gateway_options: str = ""
    append: dict[str, str] = field(default_factory=dict)
    replace: dict[str, list[str]] = field(default_factory=dict)


SUITES: Final = {
    name: Suite(**table) for name, table in tomllib.loads(Path(__file__).with_suffix(".toml").read_text()).items()
}


def check_out(suite: Suite, source: Path) -> None:
    """Put the suite's commit into `source`, and edit its harness."""
    git = ["git", "-C", str(source)]
    subprocess.run(["git", "init", "--quiet", str(source)], check=True)
    url = f"https://github.com/{suite.repository}"
    subprocess.run([*git, "fetch", "--quiet", "--depth=1", url, suite.commit], check=True)
    subprocess.run([*git, "checkout", "--quiet", "--force", suite.commit], check=True)
    subprocess.run([*git, "clean", "--quiet", "--force", "-dx"], check=True)
    for name, (old, new) in suite.replace.items():
        (source / name).write_text((source / name).read_text().replace(old, new, 1))
    for name, text in suite.append.items():
        with (source / name).open("a") as file:
            file.write(f"\n{text}")


def install_packages(suite: Suite, venv: Path) -> None:
    subprocess.run(["uv", "venv", "--quiet", "--clear", "--python", sys.executable, str(venv)], check=True)
    if suite.packages:
        subprocess.run(["uv", "pip", "install", "--quiet", "--python", str(venv), *suite.packages], check=True)


@dataclass(frozen=True)
class Runner:
    """Runs a suite that has been prepared in `folder` against one kind of server."""

    suite: Suite
    folder: Path
    server: str
    """Either "redis" or "gateway"."""
    checkout: Path
    """The checkout of zkv that provides the gateway."""

    @property
    def log(self) -> Path:
        return self.folder / f"{self.server}.log"

    def passing_tests(self) -> Counter[str]:
        """Return the names of the tests that pass. They are counted, because some suites use a name several times."""
        self.log.write_text("")
        if self.suite.command:
            self._run(self.suite.command)
            return Counter(re.findall(self.suite.passed, self.log.read_text(errors="replace"), re.MULTILINE))
        passed, failed = self._run_pytest("--cache-clear")
        if failed:
            repeated, _ = self._run_pytest("--last-failed")
            for test in sorted(repeated & failed):
                click.echo(f"  passed on {self.server} only when repeated: {test}")
            passed |= repeated
        return Counter(passed)

    def _run_pytest(self, option: str) -> tuple[set[str], set[str]]:
        """Return the tests that have passed, and those that have failed."""
        report = self.folder / "source" / "report.xml"
        report.unlink(missing_ok=True)
        self._run(f"{PYTEST} {option} {self.suite.pytest}")
        if not report.exists():
            raise click.ClickException(f"pytest wrote no report: see {self.log}")
        executed, failed = set(), set()
        for case in ElementTree.parse(report).iter("testcase"):
            name = f"{case.get('classname')}.{case.get('name')}"
            if case.find("skipped") is None:
                executed.add(name)
            if case.find("failure") is not None or case.find("error") is not None:
                failed.add(name)
        return executed - failed, failed

    def _run(self, command: str) -> None:
        """Run a command of the suite against a new server, and add its output to the log."""
        source = self.folder / "source"
        server = [sys.executable, str(self.checkout / "experiments/gateway/run.py"), f"--port={self.suite.port}"]
        if self.server == "redis":
            server.append("--redis")
        else:
            command += f" {self.suite.gateway_options}"
        environment = ["env", f"PATH={self.folder}/venv/bin:/usr/bin:/bin", f"PYTHONPATH={source}", "TERM=dumb"]
        words = [*ISOLATED, *server, "--", *environment, *self.suite.environment, *shlex.split(command)]
        with self.log.open("a") as log:
            subprocess.run(words, cwd=source, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=False)


@experiment(__doc__)
@click.argument("names", nargs=-1, type=click.Choice(list(SUITES)))
@click.option(
    "--directory",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    default=CACHE / "zkv-suites",
    help="Where the suites and their logs are kept. The default is zkv-suites in $XDG_CACHE_HOME or ~/.cache.",
)
@click.option(
    "--checkout",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    default=ROOT,
    help="Test the gateway of another checkout of zkv, such as the last release. Its results are not recorded.",
)
@announced(1500)
def main(names: tuple[str, ...], directory: Path, checkout: Path) -> None:
    if missing := [program for program in PROGRAMS if shutil.which(program) is None]:
        raise click.UsageError(f"install these programs, or add them to the PATH: {', '.join(missing)}")
    has_failed = False
    for name in steps("suite", names or SUITES):
        suite = SUITES[name]
        folder = directory / name
        check_out(suite, folder / "source")
        install_packages(suite, folder / "venv")
        on_redis = Runner(suite, folder, "redis", checkout).passing_tests()
        if not on_redis:
            raise click.ClickException(f"no test of {name} passes on Redis: see {folder / 'redis.log'}")
        failing = on_redis - Runner(suite, folder, "gateway", checkout).passing_tests()
        on_zkv = on_redis.total() - failing.total()
        click.echo(f"{name}: {on_redis.total()} pass on Redis, and {on_zkv} of them on zkv (expected {suite.expected})")
        for test in sorted(failing.elements()):
            click.echo(f"  fails: {test}")
        if checkout == ROOT:
            figures = {"redis": on_redis.total(), "zkv": on_zkv, "failing": sorted(failing.elements())}
            record("suites", key=("suite",), suite=name, suite_commit=suite.commit, **figures)
        has_failed |= on_zkv < suite.expected
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
