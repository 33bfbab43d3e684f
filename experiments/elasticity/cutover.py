"""Measure the pause of a move from a busy Redis with `zkv import --follow`, and check the way there and back.

A writer changes strings, hashes, lists, sets, sorted sets and a stream with a consumer group, and deletes keys. The
pause lasts from the writer's last reply until the command has said that it has caught up. The copy is then exported to
an empty Redis, which must equal the first. A second run adds one large sorted set that never holds still.

The cluster has three nodes and three replicas, and syncs each write.

\b
    python experiments/elasticity/cutover.py
    python experiments/elasticity/cutover.py --keys 1000000 --hot-items 0

Exit status 1 if a command fails or a value differs, and 3 if a pause is five seconds or more.
"""

from __future__ import annotations

import json
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from threading import Event
from typing import IO, Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.clusters import stored_cluster
from experiments.shared.progress import announced
from experiments.shared.record import experiment, record
from experiments.shared.redis_servers import start_redis
from experiments.shared.verdict import conclude
from tests.support.processes import Children
from tests.support.redis_contents import contents_of
from zkv.launcher.ports import HOST
from zkv.launcher.processes import child_environment, python_command

MAX_PAUSE_S: Final = 5.0
WRITES_AT_ONCE: Final = 20
VALUE_BYTES: Final = 100
FILL: Final = """
for n = 1, ARGV[1] do
    if n % 10 == 0 then redis.call('hset', 'user:' .. n, 'name', ARGV[3], 'visits', n)
    else redis.call('set', 'session:' .. n, ARGV[3], 'ex', 3600) end
end
for n = 1, ARGV[2] do redis.call('zadd', 'ranking', n, 'player:' .. n) end
redis.call('xgroup', 'create', 'events', 'readers', '0', 'mkstream')
"""


def random_write(chance: random.Random, keys: int, hot_items: int) -> tuple[Any, ...]:
    """Return one command."""
    number = chance.randrange(keys)
    value = chance.randbytes(VALUE_BYTES // 2).hex()
    commands: list[tuple[Any, ...]] = [
        *[("SET", f"session:{number}", value, "EX", 3600)] * 6,
        ("DEL", f"session:{number}"),
        ("EXPIRE", f"session:{number}", 7200),
        ("INCR", f"counter:{number % 1000}"),
        ("HINCRBY", f"user:{number - number % 10}", "visits", 1),
        ("RPUSH", f"jobs:{number % 10}", value),
        ("LPOP", f"jobs:{number % 10}"),
        ("SADD", f"tags:{number % 100}", number % 50),
        ("ZINCRBY", "ranking", 0.5, f"player:{chance.randrange(hot_items or 100)}"),
        ("XADD", "events", "MAXLEN", 1000, "*", "text", value),
        ("XREADGROUP", "GROUP", "readers", "one", "COUNT", 1, "NOACK", "STREAMS", "events", ">"),
    ]
    return chance.choice(commands)


def write(server: Any, rate: int, keys: int, hot_items: int, stop: Event) -> tuple[float, float]:
    """Write until `stop` is set. Return the rate that was reached, and the time of the last reply."""
    chance = random.Random(1)
    began_s = time.monotonic()
    written = 0
    while True:
        pipeline = server.pipeline(transaction=False)
        for _ in range(WRITES_AT_ONCE):
            pipeline.execute_command(*random_write(chance, keys, hot_items))
        pipeline.execute()
        written += WRITES_AT_ONCE
        last_s = time.monotonic()
        if stop.wait(max(0.0, began_s + written / rate - last_s)):
            return written / (last_s - began_s), last_s


def events_of(output: IO[str]) -> Iterator[dict[str, Any]]:
    """Yield the events of the command, which must not end unexpectedly."""
    for event in map(json.loads, output):
        if event["event"] == "end" and not event["ok"]:
            break
        yield event
    sys.exit("the import has failed")


def move(server: Any, command: list[str], rate: int, keys: int, hot_items: int, seconds: int) -> dict[str, float]:
    """Run the command beside the writer, make the cutover, and return the figures."""
    stop = Event()
    with (
        ThreadPoolExecutor(1) as pool,
        subprocess.Popen(command, env=child_environment(), stdout=subprocess.PIPE, text=True) as process,
    ):
        try:
            assert process.stdout is not None
            events = events_of(process.stdout)
            writer = pool.submit(write, server, rate, keys, hot_items, stop)
            began_s = time.monotonic()
            following = (event for event in events if event.get("phase") == "following")
            next(following)
            copy_s = time.monotonic() - began_s
            behind_s = [next(following)["behind_s"] for _ in range(seconds)]
            stop.set()
            writes_per_s, stopped_s = writer.result()
            process.send_signal(signal.SIGTERM)
            next(event for event in events if event["event"] == "caught_up")
            caught_up_s = time.monotonic()
            next(event for event in events if event["event"] == "end")
            verification_s = time.monotonic() - caught_up_s
        except BaseException:
            process.kill()
            raise
        finally:
            stop.set()
    return {
        "writes_per_s": writes_per_s,
        "copy_s": copy_s,
        "behind_s": median(behind_s),
        "pause_s": caught_up_s - stopped_s,
        "verification_s": verification_s,
    }


def trial(rate: int, keys: int, hot_items: int, seconds: int) -> tuple[dict[str, float], int]:
    """Move to a new cluster and back. Return the figures, and the number of keys that then differ."""
    import redis

    with Children() as children, stored_cluster(3, 3) as cluster:
        ports = [start_redis(children), start_redis(children)]
        there, back = (f"redis://{HOST}:{port}" for port in ports)
        place = ["--manager", cluster.manager, "--namespace", "redis"]
        with redis.Redis.from_url(there, protocol=2) as first, redis.Redis.from_url(back, protocol=2) as second:
            second.flushall()
            first.eval(FILL, 0, keys, hot_items, "v" * VALUE_BYTES)
            command = python_command("zkv.cli.client", "import", there, *place, "--follow", "--json")
            figures = move(first, command, rate, keys, hot_items, seconds)
            began_s = time.monotonic()
            command = python_command("zkv.cli.client", "export", back, *place)
            subprocess.run(command, env=child_environment(), stdout=subprocess.DEVNULL, check=True)
            figures["way_back_s"] = time.monotonic() - began_s
            before = contents_of(first)
            after = contents_of(second)
    return figures, sum(before.get(name) != after.get(name) for name in before | after)


@experiment(__doc__)
@click.option("--keys", default=30_000, show_default=True)
@click.option("--rate", default=2000, show_default=True, help="Writes a second.")
@click.option("--hot-items", type=int, multiple=True, default=(0, 100_000), show_default=True, help="One run for each.")
@click.option("--seconds", default=8, show_default=True, help="How long to follow before the cutover.")
@click.option("--quick", is_flag=True, help="Smoke test: a thousand keys.")
@announced(90)
def main(keys: int, rate: int, hot_items: tuple[int, ...], seconds: int, quick: bool) -> None:
    if quick:
        keys = 1000
        hot_items = (0,)
        seconds = 2
    missed = []
    is_wrong = False
    for items in hot_items:
        figures, different = trial(rate, keys, items, seconds)
        shown = ", ".join(f"{name} {value:.2f}" for name, value in figures.items())
        click.echo(f"{keys:,} keys, {items:,} items in the large set: {shown}; {different} keys differ")
        is_wrong |= different > 0
        if figures["pause_s"] >= MAX_PAUSE_S:
            missed.append(f"the pause with {items:,} items is {figures['pause_s']:.1f} s; the limit is {MAX_PAUSE_S:g}")
        if not quick:
            record("cutover", key=["hot_items"], keys=keys, hot_items=items, different=different, **figures)
    conclude(missed, is_wrong=is_wrong)


if __name__ == "__main__":
    main()
