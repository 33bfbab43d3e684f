"""Random schedules in which nodes learn of map changes at different times, and read several frames in one step.

The simulator reaches these cases only by chance: a replica knows a new epoch and refuses the entries of a primary that
does not; the refusal, client requests and the map arrive together; learners join in between. Every map change is legal,
and at the end the history of each key must be linearizable. If a schedule fails, the error lists its actions.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

import pytest

from tests.checkers.linearizability import NOT_DONE, OK, UNKNOWN, History, Operation
from tests.scenario.harness import Ask, Bench
from tests.scenario.parts import SHARDS
from zkv.core.node.replication import read_leases
from zkv.core.shardmap import Shard, shard_of

NODES: Final = "PBCDE"
KEYS: Final = ("k0", "k1", "k3", "k5", "k6")
KINDS: Final = (
    "*",
    "MAP",
    "MAP_DELTA",
    "BATCH",
    "ACK",
    "LEASE",
    "GRANT",
    "TAIL_PULL",
    "TAILS",
    "FENCED",
    "READ_GRANT",
    "READ_RECALL",
    "READ_RETURN",
)
TIMEOUT_MS: Final = 5000.0


class Schedule:
    """Five nodes, two shards, a manager that often changes the map, and clients that retry."""

    def __init__(self, seed: int) -> None:
        rng = self.rng = random.Random(seed)
        rates = {pid: rng.choice((1.0, 1.04)) for pid in NODES}
        self.bench = Bench(s="PBC", t=rng.choice(("BPC", "PBC", "CP")), others="DE", rates=rates)
        self.history = History()
        self.open: list[tuple[Ask, list[Operation]]] = []
        self.untold: set[str] = set()
        """Nodes that have not been sent the latest map."""
        self.now = self.values = 0
        """The number of the current action, and the number of values written so far."""
        self.story: list[str] = []
        # Each seed favours different actions, because with equal weights they would mask each other's effects.
        steps: dict[Callable[[], None], float] = {
            self.write: 24,
            self.read: 12,
            self.repeat: 4,
            self.pause: 6,
            self.resume: 8,
            self.disturb: 5,
            self.heal: 6,
            self.decide: 4,
            self.tell: 8,
            self.crash: 0.6,
            self.rest: 10,
            self.leave_in_the_dark: 4,
            self.crowd: 5,
        }
        self.steps = {step: weight * rng.choice((0.2, 1, 1, 3)) for step, weight in steps.items()}
        self.kinds = rng.sample(KINDS, 3)
        self.early = rng.choice((0.0, 0.0, 0.4))
        self.rests_ms = rng.choice(((0.5, 1, 5, 20, 60, 300), (0.5, 1, 5), (20, 130)))

    def run(self, steps: int = 120) -> None:
        try:
            for self.now in range(1, steps + 1):
                self.rng.choices(list(self.steps), list(self.steps.values()))[0]()
                self.take_answers()
            self.now += 1
            self.end()
        except AssertionError as error:
            error.add_note("\n".join(self.story))
            raise

    def end(self) -> None:
        """Heal all faults and send all nodes the map. Assert that every shard is served and the history
        linearizable.
        """
        bench = self.bench
        for pid in self.living():
            if bench.processes[pid].paused:
                bench.resume(pid)
        bench.heal()
        bench.tell(*self.living())
        bench.advance(4000)
        self.take_answers()
        self.now += 1
        for key in KEYS:
            primary = bench.active("st"[shard_of(key, 2)])
            assert primary, f"no node serves the shard of {key} after all faults were healed"
            last = bench.get(primary, key)
            self.ask(last, "get")
            assert last.status == "OK"
        self.take_answers()
        self.history.check()

    # --- roles of the nodes -------------------------------------------------------------------------------------------

    def living(self) -> list[str]:
        return [pid for pid in NODES if self.bench.processes[pid].alive]

    def names(self, boots: tuple[int, ...]) -> list[str]:
        return [self.bench.boots[boot] for boot in boots if self.bench.processes[self.bench.boots[boot]].alive]

    def holders(self, name: str) -> list[str]:
        """Return the live nodes known to have a complete copy of a shard: replicas first, then backfilled learners."""
        entry = self.bench.map.shards[SHARDS[name]]
        filled = self.bench.filled.get(name, ())
        return self.names(entry.replicas) + [pid for pid in self.names(entry.learners) if pid in filled]

    def some_shard(self) -> Shard:
        return self.bench.map.shards[self.rng.choice((0, 0, 1))]

    def believed_primary(self, key: str) -> str:
        """Return the primary of a key according to the map of a random node."""
        teller = self.bench.node(self.rng.choice(self.living()))
        led_by = self.names(teller.map.shards[shard_of(key, 2)].replicas[:1])
        return (led_by or self.living())[0]

    # --- clients ---------------------------------------------------------------------------------------------------

    def ask(self, ask: Ask, kind: str) -> None:
        values = ask.values or [None] * len(ask.keys)
        pairs = zip(ask.keys, values, strict=True)
        self.open.append((ask, [self.history.begin(ask.client, kind, key, value, self.now) for key, value in pairs]))
        self.story.append(f"{self.now} {kind} {ask.keys} {ask.values or ''} ack={ask.ack}: {ask.statuses}")

    def write(self) -> None:
        rng, bench = self.rng, self.bench
        keys = rng.sample(KEYS, rng.choice((1, 1, 2, 3)))
        how = {"client": rng.choice("xyz"), "ack": "primary" if rng.random() < self.early else "all"}
        primary = self.believed_primary(keys[0])
        if rng.random() < 0.2:
            self.ask(bench.delete(primary, keys, timeout_ms=TIMEOUT_MS, **how), "delete")
        else:
            self.values += 1
            values = [f"v{self.values}.{place}" for place in range(len(keys))]
            self.ask(bench.put(primary, keys, values, timeout_ms=TIMEOUT_MS, **how), "put")

    def read(self) -> None:
        keys = self.rng.sample(KEYS, self.rng.choice((1, 2)))
        if self.rng.random() < 0.6:
            members = self.names(self.bench.map.shards[shard_of(keys[0], 2)].replicas)
            self.ask(self.bench.get_any(self.rng.choice(members), keys, timeout_ms=TIMEOUT_MS), "get")
        else:
            self.ask(self.bench.get(self.believed_primary(keys[0]), keys, timeout_ms=TIMEOUT_MS), "get")

    def repeat(self) -> None:
        """Retry a write that has had no reply."""
        waiting = [submitted for submitted in self.open if submitted[0].batch and submitted[0].status == "UNANSWERED"]
        if waiting:
            ask, operations = submitted = self.rng.choice(waiting)
            self.open.remove(submitted)
            self.open.append((self.bench.again(ask, self.believed_primary(ask.keys[0])), operations))
            self.story.append(f"{self.now} again {ask.keys}: {self.open[-1][0].statuses}")

    def take_answers(self) -> None:
        """Add newly received replies to the history."""
        answered = [submitted for submitted in self.open if submitted[0].status != "UNANSWERED"]
        for submitted in answered:
            self.open.remove(submitted)
            ask, operations = submitted
            for place, operation in enumerate(operations):
                self.take_answer(ask, place, operation)

    def take_answer(self, ask: Ask, place: int, operation: Operation) -> None:
        status, ended = ask.statuses[place], self.now + 0.5
        if status in ("OK", "UNMET"):
            operation.existed = status == "OK"
            if ask.ack == "primary" and operation.kind != "get":
                operation.early_ack = (ended, ask.versions[place]) if operation.existed else None
                return
            operation.outcome, operation.end_ms, operation.version = OK, ended, ask.versions[place]
            if operation.kind == "get" and ask.results:
                operation.value = ask.results[place]
        elif status != "MAYBE" and ask.attempt == 1:
            operation.outcome, operation.end_ms = UNKNOWN if operation.kind == "get" else NOT_DONE, ended

    # --- the manager -----------------------------------------------------------------------------------------------

    def decide(self, dead: str = "") -> None:
        """Make a legal map change: drop or reorder replicas, add learners, or promote backfilled learners."""
        rng, sets = self.rng, {}
        for name, number in SHARDS.items():
            entry, left = self.bench.map.shards[number], self.holders(name)
            concerned = dead and self.bench.boot(dead) in (*entry.replicas, *entry.learners)
            if left and (concerned or rng.random() < 0.6):
                if rng.random() < 0.5:
                    rng.shuffle(left)
                if len(left) > 1 and rng.random() < 0.25:
                    left.pop()
                learners = [pid for pid in self.living() if pid not in left and rng.random() < 0.4]
                sets[name] = f"{''.join(left)}+{''.join(learners)}"
        if sets:
            self.bench.decide(**sets, dead=dead)
            self.story.append(f"{self.now} decide {sets} {dead}")
            self.untold = set(self.living())
            self.tell()

    def tell(self) -> None:
        """Send the latest map to some of the nodes that have not been sent it."""
        told = [pid for pid in self.living() if pid in self.untold and self.rng.random() < 0.5]
        self.untold.difference_update(told)
        self.bench.tell(*told)
        self.story.append(f"{self.now} tell {told}")

    def leave_in_the_dark(self) -> None:
        """Hold all maps addressed to one primary, then change the map."""
        for pid in self.names(self.some_shard().replicas[:1]):
            if len(self.bench.faults) < 6:
                self.story.append(f"{self.now} hold maps to {pid}")
                self.bench.hold("*", pid, "MAP")
                self.bench.hold("*", pid, "MAP_DELTA")
                self.decide()

    # --- faults ----------------------------------------------------------------------------------------------------

    def crash(self) -> None:
        """Crash a random node, unless it has the last complete copy of a shard or only three nodes are left."""
        pid = self.rng.choice(self.living())
        if len(self.living()) > 3 and all(set(self.holders(name)) - {pid} for name in SHARDS):
            self.story.append(f"{self.now} crash {pid}")
            self.bench.crash(pid)
            self.decide(dead=pid)

    def pause(self) -> None:
        pid = self.rng.choice(self.living())
        self.story.append(f"{self.now} pause {pid}")
        self.bench.pause(pid)

    def resume(self) -> None:
        paused = [pid for pid in self.living() if self.bench.processes[pid].paused]
        if paused:
            self.story.append(f"{self.now} resume {paused[0]}")
            self.bench.resume(paused[0])

    def crowd(self) -> None:
        """Queue several frames in the inbox of a primary, so that it reads them in one step."""
        for pid in self.names(self.some_shard().replicas[:1]):
            self.story.append(f"{self.now} pause {pid} ...")
            self.bench.pause(pid)
            for _ in range(self.rng.choice((2, 3, 5))):
                self.rng.choice((self.write, self.write, self.heal, self.resume, self.tell))()
            self.story.append(f"{self.now} ... resume {pid}")
            self.bench.resume(pid)

    def disturb(self) -> None:
        """Hold or drop one kind of frame on a link, usually between two replicas of a shard."""
        rng = self.rng
        pids = self.names(self.some_shard().replicas)
        source, other = rng.sample([*pids, "*"] if rng.random() < 0.6 else self.living(), 2)
        if len(self.bench.faults) < 6:
            kind = rng.choice(self.kinds)
            self.story.append(f"{self.now} trouble from {source} to {other}: {kind}")
            if rng.random() < 0.7:
                self.bench.hold(source, other, kind)
            else:
                self.bench.drop(source, other, kind)

    def heal(self) -> None:
        if self.bench.faults:
            fault = self.rng.choice(self.bench.faults)
            self.story.append(f"{self.now} heal {fault.kind} from {fault.sender} to {fault.receiver}")
            self.bench.heal(fault)

    def rest(self) -> None:
        ms = self.rng.choice(self.rests_ms)
        self.story.append(f"{self.now} {ms} ms pass")
        self.bench.advance(ms)


@pytest.mark.parametrize("seed", [*range(8), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(8, 300))])
def test_history_is_linearizable_with_delayed_maps(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_leases, "EARLY_ACK_PAUSE_MS", seed % 2 * 1000.0)
    Schedule(seed).run()
