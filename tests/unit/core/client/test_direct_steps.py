"""The general path sends the steps of a lone transaction on the direct connections, and keeps their order."""

import pytest

from tests.support.conditions import conditions_of, remove
from tests.unit.core.client.harness import A, B, ClientHarness, S, T
from zkv.core import features
from zkv.core import operations as ops
from zkv.core.client.calls import Call
from zkv.core.client.sending import Sender
from zkv.core.keys import internal_key
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import DirectPeer
from zkv.core.transport.direct import DIRECT_BYTES, DIRECT_REPEAT_MS, DIRECT_WAIT_MS

CASES = {
    "_is_alone": "other call",
    "DIRECT_OPS": "lock",
    "is_answered": "unanswered",
    "in_flight": "abandoned",
    "waiting": "queued",
    "direct_after_ms": "paused",
}


def connected():
    """Return a client that has direct connections to the primaries A and B."""
    client = ClientHarness()
    client.core.state.gate.learn(frozenset(features.SUPPORTED), 0.0, undecided=False)
    client.put(S, T)
    for request in client.requests():
        client.reply(request, [1])
        client.core.on_direct_changed(request.to, True)
    return client


def send_steps(client, op=ops.PREPARE, value=b"step", shards=(0, 1)):
    """Send a step to each shard, and return the requests."""
    keys = [internal_key(shard, b"T") for shard in shards]
    client.core.submit(Call(op, keys, [value] * len(keys), client.now_ms, client.now_ms + 5000, shards=shards))
    client.step()
    return client.requests()


def is_direct(case):
    """Return whether the first step for node A takes the direct connection."""
    client = connected()
    link, shards = client.core.state.links[A], (0, 1)
    if case == "other call":
        client.put(T)
    elif case == "unanswered":
        link.is_answered = False
    elif case == "abandoned":
        client.core.abandon(client.put(S))
        client.requests()
        link.is_answered = True
    elif case == "queued":
        link.small_ops[None] = ()
        client.core.sender._may_send_shared = lambda *_: False
    elif case == "paused":
        link.direct_after_ms = 1e9
    sent = send_steps(client, ops.LOCK if case == "lock" else ops.PREPARE, shards=shards)
    return type(next(request.to for request in sent if request.to == A)) is DirectPeer


@pytest.mark.parametrize(("method", "index", "text"), conditions_of(Sender, "_direct_peer"))
def test_condition_alone_keeps_its_case_on_the_dealer(monkeypatch, method, index, text):
    (case,) = (case for part, case in CASES.items() if part in text)
    assert not is_direct(case)
    remove(monkeypatch, Sender, method, index)
    assert is_direct(case)


def test_steps_for_several_nodes_take_their_direct_connections():
    client = connected()
    for _ in range(2):
        sent = send_steps(client)
        assert [(request.to, type(request.to)) for request in sent] == [(A, DirectPeer), (B, DirectPeer)]
        for request in sent:
            client.reply(request, [2])
    client.wait(2 * DIRECT_REPEAT_MS)
    assert not client.requests()


def test_long_step_takes_the_dealer():
    assert {type(request.to) for request in send_steps(connected(), value=bytes(DIRECT_BYTES))} == {int}


@pytest.mark.parametrize("cause", ["silence", "too long", "closed", "next call"])
def test_unanswered_step_is_repeated_on_the_dealer_before_any_other_request(cause):
    client = connected()
    (first,) = send_steps(client, shards=(0,))
    assert client.core.next_wake_ms <= DIRECT_REPEAT_MS
    if cause == "too long":
        client.refuse(first, wire.TOO_LONG)
    elif cause == "closed":
        client.core.on_direct_changed(A, False)
    elif cause == "next call":
        client.put(S)
        assert not client.requests()
    client.wait(DIRECT_REPEAT_MS if cause == "silence" else DIRECT_WAIT_MS)
    again, *later = client.requests()
    assert (again, type(again.to)) == (first, int)
    assert [request.op for request in later] == [ops.PUT] * (cause == "next call")
