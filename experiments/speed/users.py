"""Measure what users cost. Clusters have three nodes, three replicas and a secret.

Calls: a client with the shared secret and a user take short turns at the same calls on the same keys. Every other
round has the opposite order. Both get new connections several times, because these differ a little in speed.

Connecting: two clusters take turns, one with a single user and one with --users. The time runs from creating a client
until it has counted its keys on all nodes.

Each figure is a median. The exit status is 1 if a user's call is more than 3 % slower, or if connecting is more than
3 % slower among many users.

\b
    python experiments/speed/users.py
    python experiments/speed/users.py --rounds 4 --users 10 --no-record
"""

from __future__ import annotations

import sys
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.record import experiment, record
from experiments.speed.release_worker import KEYS, VALUE, call_ms
from zkv import Client, LocalCluster, Transaction
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.parent_process import random_id

NAMESPACE: Final = "shop"
LIMIT: Final = 1.03
ROUNDS_PER_CLIENT: Final = 30
BATCH: Final = {f"batch{number}": VALUE for number in range(1000)}


def copy(tx: Transaction, key: str) -> None:
    """Read two keys and write both."""
    other = f"other:{key}"
    value, _ = tx.get(key), tx.get(other)
    tx.put(key, value)
    tx.put(other, value)


def calls_of(kv: Client) -> dict[str, Callable[[], float]]:
    """Return functions that make one kind of call for a few milliseconds, and return its mean time in milliseconds."""
    fields, batch = kv.hash("hash"), list(BATCH)
    call_ms(kv.get)  # the direct connections open meanwhile
    return {
        "get": lambda: call_ms(kv.get, KEYS[:40]),
        "put": lambda: call_ms(lambda key: kv.put(key, VALUE), KEYS[:20]),
        f"mget of {len(BATCH):,}": lambda: call_ms(lambda _: kv.mget(batch), KEYS[:3]),
        "hash get": lambda: call_ms(fields.get, KEYS[:40]),
        "transaction": lambda: call_ms(lambda key: kv.transact(copy, key), KEYS[:4]),
    }


def call_times(rounds: int) -> dict[str, dict[str, float]]:
    """Return the median microseconds of each call, for the sides "shared" and "user"."""
    times: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with LocalCluster(3, 3, secure=True) as cluster:
        secrets = {"shared": cluster.secret, "user": cluster.add_user("shop", write=NAMESPACE, read="catalog")}
        with cluster.client(namespace=NAMESPACE) as kv:
            kv.mput(dict.fromkeys(KEYS, VALUE) | BATCH)
            kv.hash("hash").update(dict.fromkeys(KEYS, VALUE))
        for first in range(0, rounds, ROUNDS_PER_CLIENT):
            with ExitStack() as stack:
                calls = {
                    side: calls_of(stack.enter_context(cluster.client(secret=secret, namespace=NAMESPACE)))
                    for side, secret in secrets.items()
                }
                for name in calls["user"]:
                    for number in range(first, min(first + ROUNDS_PER_CLIENT, rounds)):
                        for side in list(calls)[:: -1 if number % 2 else 1]:
                            times[name][side].append(1000 * calls[side][name]())
    return {name: {side: round(median(us), 2) for side, us in sides.items()} for name, sides in times.items()}


def connect_times(users: int, rounds: int) -> dict[str, float]:
    """Return the median milliseconds until a new client has reached all nodes, among "one" and "many" users."""
    with LocalCluster(3, 3, secure=True) as single, LocalCluster(3, 3, secure=True) as crowded:
        sides = {"one": (single, single.add_user("shop", write=NAMESPACE))}
        with AdminLink(crowded.manager, 30.0, secret=crowded.secret) as link:
            for number in range(users - 1):  # `add_user` would wait for the nodes each time
                link.ask("user-add", name=f"user{number}", id=random_id(), grants={f"space{number}": True})
        sides["many"] = crowded, crowded.add_user("shop", write=NAMESPACE)
        times: dict[str, list[float]] = defaultdict(list)
        for number in range(rounds):
            for side in list(sides)[:: -1 if number % 2 else 1]:
                cluster, secret = sides[side]
                began_s = time.perf_counter()
                with cluster.client(secret=secret, namespace=NAMESPACE) as kv:
                    kv.count()
                    times[side].append(1000 * (time.perf_counter() - began_s))
    return {side: round(median(ms), 3) for side, ms in times.items()}


@experiment(__doc__)
@click.option("--rounds", type=click.IntRange(min=1), default=300, show_default=True, help="Turns for each side.")
@click.option("--users", type=click.IntRange(min=1), default=1000, show_default=True)
def main(rounds: int, users: int) -> None:
    median_us = call_times(rounds)
    ratios = {name: us["user"] / us["shared"] for name, us in median_us.items()}
    for name, ratio in ratios.items():
        click.echo(f"{name}: {median_us[name]['user']:.1f} µs for a user, {ratio:.3f} of the time with a shared secret")
    connect_ms = connect_times(users, rounds)
    click.echo(f"connecting: {connect_ms['one']:.2f} ms with one user, {connect_ms['many']:.2f} ms with {users:,}")
    record("users", rounds=rounds, users=users, median_us=median_us, connect_ms=connect_ms)
    sys.exit(max(*ratios.values(), connect_ms["many"] / connect_ms["one"]) > LIMIT)


if __name__ == "__main__":
    main()
