"""Prints a digest of everything that the simulated network carries in a range of seeds.

A refactoring must not change it: run `python -m tests.sim.digest` before and after, and compare the output. Some frames
carry messages for people, so use `--headers` to compare across a change of wording.
"""

import hashlib
from concurrent.futures import ProcessPoolExecutor
from itertools import repeat
from unittest.mock import patch

import click

from tests.simulator.composition import BULK, PARTS
from tests.simulator.network import Network
from tests.simulator.seeds import run_seed

HEADER_BYTES = 4
"""The magic, the protocol version and the message type."""
TURNS = ("", BULK, *PARTS)
"""A further part changes what most seeds run, so digests from before it cannot be compared with later ones."""


def digest_of(seed, headers_only):
    """Run one seed, and hash the time, sender, receiver and content of each frame. Seeds take the parts in turn."""
    digest = hashlib.sha256()
    send = Network.send

    def record(network, sender, receiver, message):
        digest.update(repr((network.clock.now_ms, sender, receiver, content(message, headers_only))).encode())
        send(network, sender, receiver, message)

    with patch.object(Network, "send", record):
        outcome = run_seed(seed, variant=TURNS[seed % len(TURNS)])
    if outcome.failure:
        raise click.ClickException(f"seed {seed} failed: {outcome.failure}")
    return digest.hexdigest()


def content(message, headers_only):
    """Return the message without names of classes and fields, which a refactoring may change."""
    if isinstance(message, bytes | bytearray | memoryview):
        return bytes(message[:HEADER_BYTES] if headers_only else message)
    if isinstance(message, tuple | list):
        return [content(part, headers_only) for part in message]
    return message if isinstance(message, int | float | str) else None


@click.command(help=__doc__)
@click.option("--seeds", default=50, show_default=True, help="Run the seeds from 1 to this one.")
@click.option("--headers", is_flag=True, help="Hash only the type of each frame, not its body.")
def main(seeds, headers):
    with ProcessPoolExecutor() as pool:
        digests = list(pool.map(digest_of, range(1, seeds + 1), repeat(headers)))
    for seed, digest in enumerate(digests, 1):
        click.echo(f"{seed:>4} {digest[:16]}")
    click.echo(f" all {hashlib.sha256(''.join(digests).encode()).hexdigest()[:16]}")


if __name__ == "__main__":
    main()
