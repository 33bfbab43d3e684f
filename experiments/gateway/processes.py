"""Start gateways for the experiments."""

from __future__ import annotations

import subprocess
import sys

from tests.support.processes import Children
from zkv.launcher.ports import HOST


def start_gateway(children: Children, name: str, manager: str, port: int, *options: str) -> subprocess.Popen[bytes]:
    """Start a gateway, and return when it listens."""
    command = [sys.executable, "-m", "zkv", "gateway", "--manager", manager, "--bind", f"{HOST}:{port}", *options]
    return children.start_listening(name, command, port)
