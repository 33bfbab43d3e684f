"""Run a command against a gateway on a new cluster, or against Redis.

The server listens on loopback, and the command finds it in REDIS_URL. README.md in this folder lists the commands.

\b
    python experiments/gateway/run.py -- node experiments/gateway/with_bullmq.js
    python experiments/gateway/run.py --redis --port 6379 -- pytest

The exit status is that of the command.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tests.support.gateway import gateway_in_thread
from tests.support.processes import Children
from zkv import LocalCluster
from zkv.launcher.ports import HOST


@contextmanager
def _gateway(port: int, namespace: str) -> Iterator[None]:
    with (
        LocalCluster(nodes=1, replicas=1, shards=4) as cluster,
        gateway_in_thread(cluster.manager, port=port, namespace=namespace),
    ):
        yield


@contextmanager
def _redis(port: int) -> Iterator[None]:
    with Children() as children:
        children.start_listening("redis", ["redis-server", "--bind", HOST, "--port", str(port), "--save", ""], port)
        yield


@click.command(help=__doc__)
@click.option("--port", default=0, help="For a suite that insists on a port. By default a free one.")
@click.option("--redis", is_flag=True, help="Start Redis instead of a gateway.")
@click.option("--namespace", default="redis", show_default=True, help="The gateway's namespace.")
@click.argument("command", nargs=-1, required=True)
def main(port: int, redis: bool, namespace: str, command: tuple[str, ...]) -> None:
    try:  # the suites delete all keys, so they must never reach a server that was already running
        with socket.create_server((HOST, port)) as probe:
            port = probe.getsockname()[1]
    except OSError as error:
        raise click.ClickException(f"port {port} is not free: {error}") from None
    with _redis(port) if redis else _gateway(port, namespace):
        status = subprocess.call(command, env=os.environ | {"REDIS_URL": f"redis://{HOST}:{port}"})
    sys.exit(status)


if __name__ == "__main__":
    main()
