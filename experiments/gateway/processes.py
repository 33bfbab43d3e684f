"""Start gateways for the experiments."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import click

from experiments.shared.record import ROOT
from tests.support.processes import Children
from zkv.launcher.ports import HOST

_SERVE: Final = """
import os, signal, sys

sys.path.insert(0, sys.argv[1])  # zkv passes its own location on to the processes that it starts
from zkv import LocalCluster

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with LocalCluster(1, 1, shards=1024, gateway=True) as cluster:
    os.write(int(sys.argv[-1]), f"{cluster.gateway_url}\\n".encode())
    signal.pause()
"""


def start_gateway(children: Children, name: str, manager: str, port: int, *options: str) -> subprocess.Popen[bytes]:
    """Start a gateway, and return when it listens."""
    command = [sys.executable, "-m", "zkv", "gateway", "--manager", manager, "--bind", f"{HOST}:{port}", *options]
    return children.start_listening(name, command, port)


def password_of(secret: str) -> str | None:
    """Return the password for the gateway of a cluster with this secret file, or None if there is none."""
    command = [sys.executable, "-m", "zkv", "admin", "secret", "text", secret]
    return subprocess.check_output(command, text=True).strip() if secret else None


def start_gateway_of(children: Children, name: str, checkout: Path) -> int:
    """Start a cluster of one node and a gateway, all with the code of a checkout. Return the gateway's port."""
    _, url = children.start_ready(name, [sys.executable, "-c", _SERVE, str(checkout)])
    return urlsplit(url.strip()).port or 0


@contextmanager
def checkout_of(version: str) -> Iterator[Path]:
    """Yield a folder with the package zkv. `version` is such a folder, or a commit of this repository."""
    with tempfile.TemporaryDirectory(prefix="checkout-") as directory:
        checkout = Path(version).resolve()
        if not checkout.is_dir():
            checkout = Path(directory)
            command = ["git", "archive", "--end-of-options", version, "zkv"]
            archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
            if archive.returncode:
                raise click.UsageError(f"{version} is neither a folder nor a commit of this repository")
            subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
        if not (checkout / "zkv" / "gateway").is_dir():
            raise click.UsageError(f"{version} has no zkv/gateway: name a checkout of zkv")
        yield checkout
