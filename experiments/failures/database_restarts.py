"""Run the guide's Django jobs with `zkv worker` while PostgreSQL restarts, and check that none becomes a dead letter.

This needs Debian's `postgresql` and `pip install django "psycopg[binary]"`. It starts its own server on loopback.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click

ROOT: Final = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced, steps  # noqa: E402
from tests.support.processes import Children, free_ports  # noqa: E402
from zkv import Client, LocalCluster  # noqa: E402
from zkv.launcher.ports import HOST  # noqa: E402

JOBS: Final = 1000
RESTARTS: Final = 3
TIMEOUT_S: Final = 120.0
WORKERS: Final = "activate", "activate --concurrency 4", "activate_async --concurrency 20"


@contextmanager
def postgresql(port: int) -> Iterator[Callable[[], None]]:
    """Run a server, and yield a function that restarts it."""
    if not (found := sorted(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"))):
        raise click.ClickException("install postgresql")
    user = None if os.getuid() else "postgres"  # the server refuses to run as root
    with tempfile.TemporaryDirectory() as directory:
        if user:
            shutil.chown(directory, user)

        def control(*arguments: str) -> None:
            command = [str(found[-1]), "--silent", "-D", "data", "-l", "log", *arguments]
            subprocess.run(command, cwd=directory, user=user, check=True, timeout=TIMEOUT_S)

        control("initdb", "-o", "--username=shop --auth=trust --no-sync")
        control("start", "-o", f"-h {HOST} -p {port} -k {directory}")
        try:
            yield lambda: control("restart")
        finally:
            control("stop")


def python(directory: Path, *arguments: str) -> str:
    return subprocess.check_output([sys.executable, *arguments], cwd=directory, text=True, timeout=TIMEOUT_S)


def create_project(directory: Path, port: int) -> None:
    guide = (ROOT / "docs/guide/queues.md").read_text(encoding="utf-8")
    (directory / "accounts.py").write_text(re.findall(r"(?s)# accounts\.py\n.*?(?=```)", guide)[0])
    python(directory, "-m", "django", "startproject", "shop", ".")
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "USER": "shop",
        "HOST": HOST,
        "PORT": port,
    }
    with (directory / "shop/settings.py").open("a") as settings:
        settings.write(f"DATABASES['default'] = {database}\n")
    python(directory, "manage.py", "migrate")


def check_worker(children: Children, kv: Client, arguments: str, restart: Callable[[], None]) -> None:
    jobs, began_s = kv.queue("accounts"), time.monotonic()
    jobs.put_many([f"user{number}" for number in range(JOBS)])
    command = f"-m zkv worker accounts:{arguments} --queue accounts --manager {kv.manager} --burst"
    worker = children.start(arguments, [sys.executable, *command.split()])
    for done in range(1, RESTARTS + 1):
        while jobs.counts()["ready"] > JOBS - done * JOBS // (RESTARTS + 2) and time.monotonic() < began_s + TIMEOUT_S:
            time.sleep(0.02)
        restart()
    worker.wait(TIMEOUT_S)
    took_s, left = time.monotonic() - began_s, jobs.counts()
    failures = (children.directory / f"{arguments}.log").read_text().count("failed in attempt")
    users = int(python(children.directory, "-c", "from accounts import User; print(User.objects.all().delete()[0])"))
    click.echo(f"{arguments}: {users} users in {took_s:.0f} s, {failures} failed attempts, {left['dead']} dead letters")
    if users != JOBS or any(left.values()) or not failures:
        raise click.ClickException("some jobs were not completed, or no restart has disturbed the worker")


@click.command(help=__doc__)
@announced(90)
def main() -> None:
    (port,) = free_ports(1)
    with (
        postgresql(port) as restart,
        LocalCluster(nodes=1, shards=1024) as cluster,
        cluster.client() as kv,
        Children() as children,
    ):
        create_project(children.directory, port)
        for arguments in steps("worker", WORKERS):
            check_worker(children, kv, arguments, restart)


if __name__ == "__main__":
    main()
