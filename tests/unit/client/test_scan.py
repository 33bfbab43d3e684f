"""A client's walk through all keys, step by step: which shards it asks which node for. The test plays all nodes.

Keys S and S2 are in shard 0, T is in shard 1, as in `client_talk`.
"""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.client.test_watch import Face
from tests.unit.core.client.harness import S2, A, B, ClientHarness, S, T
from zkv.client.scan import Scan, ScanOperations
from zkv.core import operations
from zkv.core.protocol import wire
from zkv.errors import TimedOut


class Walked:
    """A client that goes through all keys."""

    def __init__(self, mode: int = wire.SCAN_KEYS, s: tuple[int, ...] = (A, B), t: tuple[int, ...] = (B, A)) -> None:
        self.talk = ClientHarness(s, t)
        self.face = Face(self.talk)
        self.walk = Scan(mode, "k")
        self.asked: list[tuple[int, int, list[int]]] = []
        """(node, operation, shards) of each request."""

    def answer(self, told: dict[int, list[Any]]) -> None:
        """Answer the open requests. `told`: node -> values."""
        requests = {request.to: request for request in self.talk.requests()}
        assert requests.keys() == told.keys()
        for boot, values in told.items():
            request = requests[boot]
            assert request.values is not None
            survey = request.op == operations.SURVEY
            assert isinstance(request.op, int)
            shards = [shard for one in request.values for shard in wire.unpack_u16(one)] if survey else request.shards
            self.asked.append((boot, request.op, shards))
            self.talk.reply(request, [0] * len(values), None, values)

    def step(self, told: dict[int, list[Any]]) -> list[Any]:
        """The keys that the next step finds."""
        pages = self.face.run(self.walk.steps("tcp://m:1"), lambda: self.answer(told))
        return [key for page in pages for key in page.keys]


def told(*keys: str, lacking: list[int] | None = None) -> list[Any]:
    """A node's answer to one SURVEY. `lacking`: shards that are not in it."""
    return [list(keys), None, None, None, None if lacking is None else wire.pack_u16(lacking), None]


def test_little_takes_one_question_for_each_node() -> None:
    walked = Walked()
    assert walked.step({A: [told(S, S2)], B: [told(T)]}) == [S, S2, T]
    assert walked.walk.done
    assert walked.asked == [(A, operations.SURVEY, [0]), (B, operations.SURVEY, [1])]
    walked = Walked(t=(A, B))
    assert walked.step({A: [told(S, T)]}) == [S, T]
    assert walked.asked == [(A, operations.SURVEY, [0, 1])]


def test_what_was_not_told_is_asked_for_again_and_then_page_by_page() -> None:
    walked = Walked()
    assert walked.step({A: [told(lacking=[0])], B: [told(T)]}) == [T]
    assert walked.step({A: [told(lacking=[0])]}) == []
    assert walked.step({A: [[[S], None, None, None, 5, None]]}) == [S]
    assert walked.step({A: [[[S2], None, None, None, None, None]]}) == [S2]
    assert walked.walk.done
    assert [(op, shards) for _, op, shards in walked.asked[2:]] == [
        (operations.SURVEY, [0]),
        *[(operations.SCAN, [0])] * 2,
    ]


def test_a_survey_that_fails_can_be_asked_again() -> None:
    walked = Walked(t=(A, B))
    with pytest.raises(TimedOut):
        walked.face.run(walked.walk.steps("tcp://m:1"), lambda: walked.talk.wait(6000))
    assert len(walked.talk.requests()) == 1
    assert walked.step({A: [told(S, T)]}) == [S, T]
    assert walked.walk.done


def test_flush_says_how_far_it_is() -> None:
    talk = ClientHarness((A, B), (A, B))

    class Scanner(ScanOperations):
        manager = "tcp://m:1"

    def survey(*values: Any) -> None:
        talk.reply(talk.request(), [0], None, [*values])

    def delete(*statuses: int) -> None:
        talk.reply(talk.request(), [7] * len(statuses), list(statuses))

    said: list[int] = []
    deleted = Face(talk).run(
        ScanOperations.flush.plan(Scanner(), "k", progress=said.append),  # type: ignore[arg-type]
        lambda: survey(told(S, S2, lacking=[1])),
        lambda: delete(wire.OK, wire.UNMET),
        lambda: survey(told(T)),
        lambda: delete(wire.OK),
    )
    assert (deleted, said) == (2, [1, 2])
