"""The manager survives any frame, whether it comes from an unknown peer or is a malformed frame from a node."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tests.unit.core.frames import BODIES
from tests.unit.core.manager.harness import CLUSTER, ManagerHarness, boot_of
from zkv import __version__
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
def test_random_bytes_are_dropped(formed: ManagerHarness, frame: bytes) -> None:
    assert formed.step([(b"q", frame)]) == []


@given(st.sampled_from(KINDS), st.binary(max_size=60))
@example(wire.JOIN, b"\x81\x90\x01")
@example(wire.ACCUSE, b"\x91" * 600 + b"\x01")
def test_valid_header_with_random_bytes_changes_nothing(formed: ManagerHarness, kind: int, body: bytes) -> None:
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
def test_arbitrary_body_changes_nothing(formed: ManagerHarness, kind: int, body: Any) -> None:
    frame = wire.encode(kind, CLUSTER, 2**40, 0, 0, body)
    formed.step([(b"q", frame), (b"", frame)])
    assert formed.manager.map.version == 1


def test_huge_load_counters_do_not_overflow_the_status(formed: ManagerHarness) -> None:
    """Each number fits in 64 bits, but their sum does not, so it could not be packed into the reply to STATUS_PULL."""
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
def test_inconsistent_newer_map_is_refused(forge: Callable[[ShardMap], ShardMap]) -> None:
    """If it were adopted, it would crash the manager at each start, as well as the nodes that hold data."""
    harness = ManagerHarness()
    known = harness.manager.map
    genuine = replace(known, version=known.version + 1)
    for offered in (forge(genuine), genuine):
        frame = wire.encode(wire.MAP, CLUSTER, 2**40, 0, offered.version, offered.to_wire())
        effects = harness.manager.step([(b"q", frame)], harness.now_ms)
        refused = wire.REFUSED in [effect.frame[wire.KIND_OFFSET] for effect in effects if isinstance(effect, Send)]
        assert refused == (offered is not genuine)
        assert harness.manager.map == (known if refused else genuine)


def test_refusal_does_not_echo_a_long_request(formed: ManagerHarness) -> None:
    frame = wire.encode(wire.ADMIN, CLUSTER, 2**40, 0, 0, ["x" * 100_000, {}])
    effects = [effect.frame for effect in formed.step([(b"q", frame)]) if isinstance(effect, Send)]
    assert effects
    assert max(map(len, effects)) < 2000


def test_repeated_map_requests_are_rate_limited() -> None:
    harness = ManagerHarness()
    for kind, body in (wire.HELLO, {"release": __version__}), (wire.MAP_PULL, None):
        requests = [(b"q", wire.encode(kind, 0, 2**40 + kind, 0, 0, body))]
        effects = [effect for _ in range(100) for effect in harness.step(requests) if isinstance(effect, Send)]
        assert sum(effect.frame[wire.KIND_OFFSET] == wire.MAP for effect in effects) == 3
