"""The manager survives all frames that may arrive: those of strangers, and malformed ones of nodes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tests.unit.core.frames import BODIES
from tests.unit.core.manager.harness import CLUSTER, ManagerHarness, boot_of
from zkv.core.manager.effects import Send
from zkv.core.protocol import wire
from zkv.core.protocol.messages import MAX_COUNT, Load
from zkv.core.shardmap import MAX_ADOPTED_VERSION, ShardMap

KINDS = [kind for name, kind in ((name, kind) for kind, name in wire.KIND_NAMES.items()) if name != "DEAD"]


@pytest.fixture(scope="module")
def formed() -> ManagerHarness:
    return ManagerHarness()


@given(st.binary(max_size=80))
@example(b"")
def test_noise_is_dropped(formed: ManagerHarness, frame: bytes) -> None:
    assert formed.step([(b"q", frame)]) == []


@given(st.sampled_from(KINDS), st.binary(max_size=60))
@example(wire.JOIN, b"\x81\x90\x01")
@example(wire.ACCUSE, b"\x91" * 600 + b"\x01")
def test_a_header_before_noise_changes_nothing(formed: ManagerHarness, kind: int, body: bytes) -> None:
    for sender in (boot_of("A"), 2**40):
        formed.step([(b"q", wire.encode_header(kind, CLUSTER, sender, 0, 0) + body)])
    assert formed.manager.map.version == 1


@given(st.sampled_from(KINDS), BODIES)
@example(wire.JOIN, {"name": "A", "endpoint": "tcp://h:1", "zone": "", "weight": float("inf")})
@example(wire.JOIN, {"name": "A", "endpoint": "tcp://h:1", "zone": "", "weight": float("nan")})
@example(wire.HEARTBEAT, [float("inf"), 1])
@example(wire.ACTIVE, [b"\xff" * 8, b"\xff" * 8])
@example(wire.ACCUSE, [[2**64 - 1]])
@example(wire.FILLED, [1, b"\xff" * 8, b"\xff" * 8])
@example(wire.ADMIN, ["drain", {"name": "A", "force": [1]}])
@example(wire.ADMIN, ["join", {"name": b"A"}])
@example(wire.ADMIN, ["reset", {"shards": [-1, 2**63, None]}])
@example(wire.ADMIN, ["events", {"after": float("inf"), "limit": 2**63}])
@example(wire.ADMIN, ["plan", {}])
def test_a_body_of_anything_changes_nothing(formed: ManagerHarness, kind: int, body: Any) -> None:
    frame = wire.encode(kind, CLUSTER, 2**40, 0, 0, body)
    formed.step([(b"q", frame), (b"", frame)])
    assert formed.manager.map.version == 1


def test_absurd_loads_end_no_manager_that_adds_them_up(formed: ManagerHarness) -> None:
    """Each number fits in 64 bits, but their sum does not. It could not be packed into the answer to STATUS_PULL."""
    for number in (2**64 - 1, 2**63, MAX_COUNT + 1, MAX_COUNT):
        numbers = [*[number] * (len(Load._fields) - 1), {"noise": number - 1}]
        formed.step([formed.frame(wire.HEARTBEAT, name, numbers) for name in "ABC"])
        formed.step([(b"q", wire.encode(wire.STATUS_PULL, CLUSTER, 2**40, 0, 0, None))])
    assert formed.manager.roster.load[boot_of("A")].keys == MAX_COUNT


def _with_first(known: ShardMap, **changes: Any) -> ShardMap:
    return replace(known, shards=(known.shards[0]._replace(**changes), *known.shards[1:]))


@pytest.mark.parametrize(
    "forge",
    [
        lambda known: replace(known, members=dict(list(known.members.items())[1:])),
        lambda known: replace(known, members={}),
        lambda known: replace(known, version=MAX_ADOPTED_VERSION + 1),
        lambda known: _with_first(known, replicas=(boot_of("A"), boot_of("A"))),
        lambda known: _with_first(known, created_epoch=known.shards[0].epoch + 1),
        lambda known: _with_first(known, replicas=(boot_of("A"),), learners=(boot_of("B"),), withheld=True),
    ],
)
def test_a_newer_map_that_contradicts_itself_is_refused(forge: Callable[[ShardMap], ShardMap]) -> None:
    """If it were adopted, it would crash the manager at each start, and nodes that hold data."""
    world = ManagerHarness()
    known = world.manager.map
    true = replace(known, version=known.version + 1)
    for told in (forge(true), true):
        frame = wire.encode(wire.MAP, CLUSTER, 2**40, 0, told.version, told.to_wire())
        answers = world.manager.step([(b"q", frame)], world.now_ms)
        refused = wire.REFUSED in [effect.frame[3] for effect in answers if isinstance(effect, Send)]
        assert refused == (told is not true)
        assert world.manager.map == (known if refused else true)


def test_a_refusal_does_not_repeat_what_it_refuses(formed: ManagerHarness) -> None:
    frame = wire.encode(wire.ADMIN, CLUSTER, 2**40, 0, 0, ["x" * 100_000, {}])
    answers = [effect.frame for effect in formed.step([(b"q", frame)]) if isinstance(effect, Send)]
    assert answers
    assert max(map(len, answers)) < 2000


def test_questions_that_have_queued_up_get_few_maps() -> None:
    world = ManagerHarness()
    for kind in (wire.HELLO, wire.MAP_PULL):
        asked = [(b"q", wire.encode(kind, 0, 2**40 + kind, 0, 0, None))]
        answers = [one for _ in range(100) for one in world.step(asked) if isinstance(one, Send)]
        assert sum(one.frame[3] == wire.MAP for one in answers) == 3
