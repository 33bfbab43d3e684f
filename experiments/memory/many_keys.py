"""Measure loading, scanning, dumping and removing many keys while another client uses the cluster.

zkv has three nodes, three replicas and a WAL. Redis has two replicas and append-only files. Each of these groups of
steps runs on new servers:

\b
load, dbsize, keys, scan, dump, flush  Keys with values of 100 bytes. KEYS and SCAN find ten of them.
expire                                 Such keys expire at the same time, until their memory is free.
hash-load                              Hashes of five fields with a TTL. --size counts the fields.
zset-load, zset-dump, zset-free        One sorted set. It is deleted, and the step ends when its memory is free.

--part chooses what is measured:

\b
cost       The duration and the processor time of all servers, for zkv and Redis in turn, beside a client that reads
           twice a second. Also the resident memory that a load adds to a server. The figures are medians of rounds.
latency    The p99 of a steady client of zkv during each step, and on the idle cluster. A step is repeated until it
           has run for --seconds.
lifecycle  Load, dump, restart all processes, replace a killed node and flush, beside the steady client. The keys are
           counted after each step. The peak is the most resident memory that a running node has had.

\b
    python experiments/memory/many_keys.py --rounds 3
    python experiments/memory/many_keys.py --part latency --size 1000000 --step scan --one-shard
    python experiments/memory/many_keys.py --part lifecycle --size 5000000

Exit status 1 if a count is wrong, or if the other client reads a wrong value or gets an error outside the restart.
"""

from __future__ import annotations

import shutil
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.memory.bulk.other_client import KEYS, QUIET, WRONG, Call, Load, other_client
from experiments.memory.bulk.stores import SCORES, Redis, Zkv, processor_s, wait_until
from experiments.shared import progress, redis_servers
from experiments.shared.filling import key_of, value_of
from experiments.shared.percentiles import MIN_RUN_S
from experiments.shared.progress import announced
from experiments.shared.record import experiment, record
from tests.support.measuring import rss_bytes, summary

BATCH: Final = 1000
FIELDS: Final = ("user", "token", "address", "agent", "seen")
TEN_KEYS: Final = key_of(0)[:-1] + "*"
IDLE: Final = "idle"


@dataclass
class Tally:
    """The measurements of one step on one side."""

    wall_s: list[float] = field(default_factory=list)
    cpu_s: list[float] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)
    extras: dict[str, int] = field(default_factory=dict)

    def figures(self, load: Load) -> dict[str, Any]:
        found = {"wall_s": round(median(self.wall_s), 4), "cpu_s": round(median(self.cpu_s), 4), **self.extras}
        if not load.is_quiet:
            found |= {"run_s": round(sum(self.wall_s), 1), **summary([call.took_ms for call in self.calls])}
        return {**found, "errors": dict(Counter(call.error for call in self.calls if call.error))}


@dataclass
class Plan:
    size: int
    steps: Sequence[str]
    load: Load
    least_s: float
    """Each step is repeated until it has run for this long."""


class Trial:
    """Runs one group of steps on new servers, and adds the measurements to `tallies`."""

    def __init__(self, stack: ExitStack, store: Zkv | Redis, plan: Plan, tallies: defaultdict[str, Tally]) -> None:
        self.store, self.plan, self.tallies = store, plan, tallies
        self._calls_between = stack.enter_context(other_client(store.address, plan.load))
        self._run_s: defaultdict[str, float] = defaultdict(float)
        store.settle()

    def needs(self, *steps: str) -> bool:
        return any(step in self.plan.steps and self._run_s[step] <= self.plan.least_s for step in steps)

    def measure(self, step: str, work: Callable[[], object], expected: int | None = None) -> None:
        before = {pid: processor_s(pid) for pid in self.store.pids()}
        began_s, result, ended_s = time.monotonic(), work(), time.monotonic()
        tally = self.tallies[step]
        tally.cpu_s.append(sum(processor_s(pid) - before.get(pid, 0) for pid in self.store.pids()))
        tally.wall_s.append(ended_s - began_s)
        tally.calls += self._calls_between(began_s, ended_s)
        self._run_s[step] += ended_s - began_s
        if result != expected:
            raise click.ClickException(f"the step {step} has found {result} keys instead of {expected}")

    def repeat(self, step: str, work: Callable[[], object], expected: int | None = None) -> None:
        while self.needs(step):
            self.measure(step, work, expected)

    def load(self, step: str, work: Callable[[], None]) -> None:
        """Measure a load, and the first time also the memory that it adds."""
        pids = self.store.pids(with_data=True)
        before = max(map(rss_bytes, pids))
        self.measure(step, work)
        self.store.settle()
        self.tallies[step].extras.setdefault("entry_bytes", (max(map(rss_bytes, pids)) - before) // self.plan.size)

    def batches(self) -> Iterator[range]:
        return (range(self.plan.size)[first : first + BATCH] for first in range(0, self.plan.size, BATCH))

    def put_keys(self, expires_s: float | None = None) -> None:
        for numbers in self.batches():
            ttl_s = expires_s and max(0.001, expires_s - time.monotonic())
            self.store.put({key_of(number): value_of(number, 100) for number in numbers}, ttl_s)

    def put_hashes(self) -> None:
        for numbers in self.batches():
            self.store.put_hashes({key_of(n): dict.fromkeys(FIELDS, value_of(n, 20)) for n in numbers[:: len(FIELDS)]})

    def put_scores(self) -> None:
        for numbers in self.batches():
            self.store.put_scores({key_of(number): number * 40_503 % 2**20 for number in numbers})

    def flush(self) -> None:
        self.store.execute("FLUSHDB")

    def free_scores(self) -> None:
        self.store.execute("DEL", SCORES)
        wait_until(self.store.is_empty)


def idle(trial: Trial) -> None:
    trial.measure(IDLE, lambda: time.sleep(trial.plan.least_s))


def plain_keys(trial: Trial) -> None:
    link = trial.store.link
    trial.load("load", trial.put_keys)
    trial.repeat("dbsize", link.dbsize, trial.plan.size)
    trial.repeat("keys", lambda: len(link.keys(TEN_KEYS)), 10)
    trial.repeat("scan", lambda: len(set(link.scan_iter(TEN_KEYS, BATCH))), 10)
    trial.repeat("dump", trial.store.dump)
    if trial.needs("load", "flush"):
        trial.measure("flush", trial.flush)


def expiry(trial: Trial) -> None:
    began_s = time.monotonic()
    trial.put_keys(began_s + 86_400)  # this shows how long the writes take
    expires_s = began_s + 3 * (time.monotonic() - began_s) + 2
    trial.put_keys(expires_s)
    if (left_s := expires_s - time.monotonic()) < 0:
        raise click.ClickException("the keys expired before all were written: repeat this on an idle machine")
    time.sleep(left_s)
    trial.measure("expire", lambda: wait_until(trial.store.is_empty))


def hashes(trial: Trial) -> None:
    trial.load("hash-load", trial.put_hashes)
    if trial.needs("hash-load"):
        trial.flush()


def sorted_set(trial: Trial) -> None:
    trial.load("zset-load", trial.put_scores)
    trial.repeat("zset-dump", trial.store.dump)
    if trial.needs("zset-load", "zset-free"):
        trial.measure("zset-free", trial.free_scores)


def lifecycle(trial: Trial) -> None:
    store = trial.store
    assert isinstance(store, Zkv)
    works = trial.put_keys, store.dump, store.restart, store.replace_node, trial.flush
    for step, work in zip(LIFECYCLE, works, strict=True):
        trial.measure(step, work)
        tally, keys = trial.tallies[step], store.kv.count()
        peak_bytes = max(rss_bytes(pid, peak=True) for pid in store.pids(with_data=True))
        tally.extras |= {"keys": keys, "peak_mib": peak_bytes // 2**20}
        show(step, "zkv", tally.figures(trial.plan.load))
        if keys != (expected := 0 if step == "flush" else trial.plan.size):
            raise click.ClickException(f"there are {keys} keys instead of {expected} after the step {step}")


LIFECYCLE: Final = ("load", "dump", "restart", "replace", "flush")
Groups = dict[Callable[[Trial], None], Sequence[str]]
GROUPS: Final[Groups] = {
    plain_keys: ("load", "dbsize", "keys", "scan", "dump", "flush"),
    expiry: ("expire",),
    hashes: ("hash-load",),
    sorted_set: ("zset-load", "zset-dump", "zset-free"),
}
STEPS: Final = [step for steps in GROUPS.values() for step in steps]
Figures = dict[str, dict[str, dict[str, Any]]]
"""Step -> side -> the figures of its tally."""


def show(step: str, side: str, figures: dict[str, Any]) -> None:
    click.echo(f"{step:10}{side:12}" + "  ".join(f"{name} {value}" for name, value in figures.items() if value != {}))


def compare(step: str, found: Figures) -> None:
    """Print the figures of a step, and their ratios to those of Redis or of the idle cluster."""
    for side, figures in found[step].items():
        show(step, side, figures)
    ours = found[step]["zkv"]
    if theirs := found[step].get("Redis"):
        names = filter(theirs.get, ("wall_s", "cpu_s", "entry_bytes"))
        show(step, "zkv / Redis", {name: round(ours[name] / theirs[name], 1) for name in names})
    elif IDLE in found and step != IDLE:
        show(step, "zkv / idle", {"p99_ms": round(ours["p99_ms"] / found[IDLE]["zkv"]["p99_ms"], 1)})


def run(groups: Groups, plan: Plan, turns: Sequence[str], namespace: str) -> Figures:
    """Run each group that has a chosen step, once for each side that `turns` names."""
    found: Figures = {}
    for group, steps in groups.items():
        chosen = [step for step in steps if step in plan.steps]
        tallies: dict[str, defaultdict[str, Tally]] = {side: defaultdict(Tally) for side in turns}
        for side in turns if chosen else ():
            progress.step(f"{side}: {', '.join(chosen)}")
            with ExitStack() as stack:
                store = Zkv(stack, namespace, KEYS * plan.load.callers) if side == "zkv" else Redis(stack)
                trial = Trial(stack, store, plan, tallies[side])
                while trial.needs(*chosen):
                    group(trial)
        for step in chosen:
            found[step] = {side: tallies[side][step].figures(plan.load) for side in tallies}
            if group is not lifecycle:
                compare(step, found)
    return found


@experiment(__doc__)
@click.option("--part", type=click.Choice(["cost", "latency", "lifecycle"]), default="cost", show_default=True)
@click.option("--size", type=click.IntRange(BATCH), default=100_000, show_default=True, help="Keys, fields or members.")
@click.option("--step", "steps", type=click.Choice(STEPS), multiple=True, help="Default: all. Not for the lifecycle.")
@click.option("--one-shard", is_flag=True, help="Keep the keys in a namespace that has one shard.")
@click.option("--rounds", type=click.IntRange(1), default=1, show_default=True, help="Turns of each side.")
@click.option("--zkv-only", is_flag=True, help="Do not measure Redis.")
@click.option("--rate", type=click.IntRange(1), default=200, show_default=True, help="Steady calls per second.")
@click.option("--callers", type=click.IntRange(1), default=4, show_default=True, help="Threads of the steady client.")
@click.option("--seconds", type=click.FloatRange(0.1), default=MIN_RUN_S, show_default=True, help="See latency.")
@announced(115)
def main(
    part: str,
    size: int,
    steps: Sequence[str],
    one_shard: bool,
    rounds: int,
    zkv_only: bool,
    rate: int,
    callers: int,
    seconds: float,
) -> None:
    sides = ["zkv", "Redis"] if part == "cost" and not zkv_only else ["zkv"]
    if "Redis" in sides and not shutil.which(redis_servers.PROGRAM):
        raise click.ClickException(f"install {redis_servers.PROGRAM}, or pass --zkv-only")
    parts: dict[str, tuple[Groups, Plan]] = {
        "cost": (GROUPS, Plan(size, steps or STEPS, QUIET, 0)),
        "latency": ({idle: [IDLE], **GROUPS}, Plan(size, [IDLE, *(steps or STEPS)], Load(rate, callers), seconds)),
        "lifecycle": ({lifecycle: LIFECYCLE}, Plan(size, LIFECYCLE, Load(rate, callers), 0)),
    }
    groups, plan = parts[part]
    found = run(groups, plan, sides * rounds, "{many}" if one_shard else "many")
    setup: dict[str, Any] = {"part": part, "size": size, "one_shard": one_shard}
    # `make bench` empties many_keys.jsonl, and the lifecycle takes too long to be part of it.
    name = "lifecycle" if part == "lifecycle" else "many_keys"
    record(name, key=list(setup), **setup, per_s=plan.load.per_s, steps=found)
    errors = [(step, error) for step in found for error in found[step]["zkv"]["errors"]]
    sys.exit(int(any(error == WRONG or step != "restart" for step, error in errors)))


if __name__ == "__main__":
    main()
