"""Count the failed requests of a web application under uWSGI, gunicorn and uvicorn when a node is killed.

Each server runs `tests/support/web_application.py` with two workers, on a new cluster of three nodes. uWSGI and
gunicorn load the application before they fork. Several users each send a sequence of requests that increment their own
counters. A third of the way through, a node is killed. A request fails if it gets no response, an error status, or any
number but the next one of its counter.

\b
    python experiments/failures/webservers.py
    python experiments/failures/webservers.py --server uwsgi --requests 50

Servers that are not installed are skipped. Exit status 1 if a request failed.
"""

from __future__ import annotations

import sys
from pathlib import Path

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced, steps
from tests.support.webservers import SERVERS, is_installed, measure


@click.command(help=__doc__)
@click.option("--server", "servers", type=click.Choice(SERVERS), multiple=True, help="Only this one; may be repeated.")
@click.option("--users", type=click.IntRange(1, 64), default=8, show_default=True, help="Concurrent requests.")
@click.option("--requests", type=click.IntRange(3), default=300, show_default=True, help="Minimum per user.")
@announced(45)
def main(servers: tuple[str, ...], users: int, requests: int) -> None:
    figures = {}
    for server in steps("server", servers or SERVERS):
        if not is_installed(server):
            click.echo(f"{server}: skipped, not installed")
            continue
        measured = figures[server] = measure(server, users, requests)
        click.echo(
            f"{server}: {measured['failed']} of {measured['requests']:,} requests failed {measured['failures'] or ''}"
        )
    sys.exit(any(server_figures["failed"] for server_figures in figures.values()))


if __name__ == "__main__":
    main()
