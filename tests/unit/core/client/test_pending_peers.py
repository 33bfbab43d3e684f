"""How a client finds out which processes are gone: what it concludes from refused connections, and what it does not."""

from __future__ import annotations

from tests.unit.core.client.harness import CLUSTER, A, B, C, ClientHarness, S, T, failure_of, map_of
from zkv.core import operations
from zkv.core.client.calls import ABSENT, GONE
from zkv.core.client.pending_peers import PROBE_AFTER_MS, REPLACED_MS
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.shardmap import DEAD

NOBODY = "nothing listens there"


def knocks(talk: ClientHarness) -> set[int]:
    """The peers that the host was asked to knock on since the last call."""
    found, talk.core.pending_peers.to_probe = set(talk.core.pending_peers.to_probe), []
    return found


def found(talk: ClientHarness, why: str | None, *peers: int) -> None:
    """The host reports why these peers are gone; None: they may be there."""
    for peer in peers:
        talk.core.on_probe_result(peer, why)
    talk.step()


def end(talk: ClientHarness, *peers: int) -> None:
    """These processes end: connections break, ports refuse."""
    talk.silent.update(peers)
    for peer in peers:
        talk.core.disconnected(peer)
    talk.step()
    found(talk, NOBODY, *peers)


def test_where_nobody_listens_a_call_fails_at_once_and_the_next_one_looks_anew() -> None:
    talk = ClientHarness(welcome=False)
    first = talk.call(operations.GET, [S])
    assert not knocks(talk), "an answer may take a moment"
    talk.wait(PROBE_AFTER_MS)
    assert knocks(talk) == {MANAGER}
    found(talk, NOBODY, MANAGER)
    assert failure_of(first)[:3] == (ABSENT, NOBODY, False)
    second = talk.call(operations.GET, [S])
    assert knocks(talk) == {MANAGER}, "who was not there a moment ago is looked for without delay"
    assert not second.done, "what was found before it says nothing about now"
    talk.welcome()
    talk.send_map(map_of((A, B), (B, C)))
    talk.reply(talk.request(), [7], values=["v"])
    assert second.single_result().value == "v"


def test_a_manager_that_is_only_silent_costs_the_whole_deadline() -> None:
    talk = ClientHarness(welcome=False)
    call = talk.call(operations.GET, [S], timeout_ms=1000.0)
    for _ in range(99):
        talk.wait(10.0)
        found(talk, None, *knocks(talk))
    assert not call.done
    talk.wait(10.0)
    assert "1 s" in failure_of(call).text


def test_a_node_that_is_gone_is_waited_for_while_anybody_could_replace_it() -> None:
    talk = ClientHarness()
    call = talk.put(S)
    end(talk, A)
    assert not call.done
    end(talk, MANAGER)  # it may be started again; B and C live
    for _ in range(20):
        talk.wait(50.0)
        found(talk, NOBODY, *knocks(talk))
    assert not call.done
    assert not talk.core.gone


def test_nobody_looks_for_a_node_that_has_left_the_map() -> None:
    """Each look is a thread and a connection, four times a second. After some hundred deaths little else was done."""
    talk = ClientHarness()
    call = talk.put(S)
    end(talk, A)
    talk.send_map(map_of((B, C), (B, C), version=2, a=DEAD))
    knocks(talk)
    talk.core.disconnected(A)  # the host may learn of that later
    for _ in range(5):
        talk.wait(300.0)
        assert A not in knocks(talk)
    assert not call.done


def test_a_broken_connection_has_the_rest_sent_again_under_the_same_identity() -> None:
    talk = ClientHarness()
    call = talk.put(S)
    first = talk.request()
    talk.core.disconnected(A)
    talk.step()  # A answers the HELLO: only the connection was gone
    talk.wait(1.0)
    again = talk.request()
    assert (again.to, again.batch, again.attempt) == (A, first.batch, 2)
    talk.reply(again, [7])
    assert call.single_result().version == 7


def test_rule_25_where_everybody_is_gone_what_had_been_sent_is_unknown_and_the_rest_was_not_done() -> None:
    talk = ClientHarness()
    sent = talk.put(S)
    end(talk, B)
    unsent = talk.put(T)
    talk.requests()
    end(talk, A, MANAGER)
    assert not sent.done, "C was not asked for anything yet"
    assert knocks(talk) == {A, B, MANAGER}
    talk.silent.add(C)
    talk.wait(100.0)
    assert "HELLO" in talk.kinds(C)
    talk.wait(PROBE_AFTER_MS)
    assert C in knocks(talk)
    found(talk, NOBODY, C)
    assert talk.core.gone
    assert (failure_of(sent).kind, failure_of(sent).unknown, sent.can_resubmit) == (GONE, True, False)
    assert (failure_of(unsent).kind, failure_of(unsent).unknown, unsent.can_resubmit) == (GONE, False, True)


def stranger(kind: int = wire.REFUSED) -> bytes:
    """A frame of a process of another cluster."""
    return wire.encode(kind, CLUSTER + 1, 1, 0, 9, [0, wire.WRONG_CLUSTER, "this is another cluster"])


def test_another_cluster_in_the_managers_place_is_none_of_ours_while_a_node_lives() -> None:
    talk = ClientHarness()
    call = talk.put(S, timeout_ms=60_000.0)
    talk.core.disconnected(MANAGER)
    for _ in range(20):
        talk.step(MANAGER, stranger())
        talk.wait(REPLACED_MS / 10)
    assert not talk.core.gone
    assert talk.core.map.cluster == CLUSTER
    talk.reply(talk.requests()[-1], [7])
    assert call.single_result().version == 7


def test_another_cluster_in_the_managers_place_and_only_silence_from_ours() -> None:
    """No connection is refused by a machine that is switched off, so a long silence must be enough."""
    talk = ClientHarness()
    call = talk.put(S, timeout_ms=60_000.0)
    talk.silent |= {A, B, C}
    talk.core.disconnected(A)
    for _ in range(40):
        talk.step(MANAGER, stranger())
        talk.wait(REPLACED_MS / 20)
    assert talk.core.gone
    assert failure_of(call).unknown


def test_a_cluster_that_forms_anew_before_there_was_a_map_is_simply_the_one() -> None:
    talk = ClientHarness(welcome=False)
    talk.welcome()
    call = talk.call(operations.GET, [S])
    talk.step(MANAGER, stranger())
    talk.wait(200.0)
    hello = [frame for to, frame in talk.sent if to == MANAGER][-1]
    assert wire.decode_header(hello).cluster == CLUSTER + 1
    assert not call.done


def test_a_node_on_the_managers_port_takes_no_map_away() -> None:
    """A client that has a map needs the manager only to learn of changes."""
    talk = ClientHarness()
    call = talk.put(S)
    talk.step(MANAGER, wire.encode(wire.HELLO_ACK, CLUSTER, C, 0, 1, [0.0, 5, "c"]))
    assert not call.done
    assert talk.core.map.version == 1
    talk.reply(talk.request(), [7])
    assert call.single_result().version == 7


def test_expired_call_reports_the_probe_result_of_a_primary_that_refuses_connections() -> None:
    talk = ClientHarness()
    call = talk.call(operations.GET, [S], timeout_ms=1000.0)
    end(talk, A)
    for _ in range(21):
        talk.wait(50.0)
    failure = failure_of(call)
    assert failure.endpoint == talk.core.map.endpoint_of(A)
    assert failure.endpoint in failure.text
    assert NOBODY in failure.text
