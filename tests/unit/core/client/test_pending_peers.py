"""How a client determines which processes are gone, and what it may conclude from refused connections."""

from __future__ import annotations

from tests.unit.core.client.harness import CLUSTER, A, B, C, ClientHarness, S, T, failure_of, map_of
from zkv.core import operations
from zkv.core.client.pending_peers import PROBE_AFTER_MS, REPLACED_MS
from zkv.core.client.results import ABSENT, GONE
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.shardmap import DEAD

NOBODY = "nothing listens there"


def take_probes(harness: ClientHarness) -> set[int]:
    """Return the peers that the runtime was asked to probe since the last call."""
    peers, harness.core.pending_peers.to_probe = set(harness.core.pending_peers.to_probe), []
    return peers


def report_probes(harness: ClientHarness, reason: str | None, *peers: int) -> None:
    """Report the result of probing these peers: why they are gone, or None if they may be running."""
    for peer in peers:
        harness.core.on_probe_result(peer, reason)
    harness.step()


def crash(harness: ClientHarness, *peers: int) -> None:
    """Crash these processes: their connections break and their ports refuse connections."""
    harness.silent.update(peers)
    for peer in peers:
        harness.core.disconnected(peer)
    harness.step()
    report_probes(harness, NOBODY, *peers)


def test_call_fails_at_once_without_manager_and_next_call_probes_again() -> None:
    harness = ClientHarness(welcome=False)
    first = harness.call(operations.GET, [S])
    assert not take_probes(harness), "the first probe is delayed"
    harness.wait(PROBE_AFTER_MS)
    assert take_probes(harness) == {MANAGER}
    report_probes(harness, NOBODY, MANAGER)
    assert failure_of(first)[:3] == (ABSENT, NOBODY, False)
    second = harness.call(operations.GET, [S])
    assert take_probes(harness) == {MANAGER}, "a peer that was just absent is probed at once"
    assert not second.done, "an earlier probe result is not reused"
    harness.welcome()
    harness.send_map(map_of((A, B), (B, C)))
    harness.reply(harness.request(), [7], values=["v"])
    assert second.single_result().value == "v"


def test_runtime_can_postpone_the_first_probe() -> None:
    harness = ClientHarness(welcome=False)
    harness.core.pending_peers.probe_after_ms = 2 * PROBE_AFTER_MS
    harness.call(operations.GET, [S])
    harness.wait(PROBE_AFTER_MS)
    assert not take_probes(harness)
    harness.wait(PROBE_AFTER_MS)
    assert take_probes(harness) == {MANAGER}


def test_probes_that_block_take_turns_one_in_each_step() -> None:
    harness = ClientHarness()
    harness.core.pending_peers.probes_per_step = 1
    harness.silent.update((A, B, C))  # a reply would cause a second step
    harness.call(operations.GET, [S, T], timeout_ms=60_000.0)
    for peer in (MANAGER, A, B):
        harness.core.disconnected(peer)
    probed = []
    for _ in range(6):
        harness.wait(1000.0)
        probed.append(take_probes(harness))
    assert [len(peers) for peers in probed] == [1] * 6
    assert set().union(*probed[:3]) == set().union(*probed[3:]) == {MANAGER, A, B}


def test_client_without_a_map_asks_a_silent_manager_at_least_once_a_second() -> None:
    harness = ClientHarness(welcome=False)
    harness.put(S)
    asked_ms = []
    while harness.now_ms < 4000:
        if harness.sent:
            asked_ms.append(harness.now_ms)
            harness.sent.clear()
        harness.wait(100)
    assert asked_ms == [0, 200, 400, 800, 1600, 2600, 3600]


def test_call_waits_until_deadline_for_silent_manager() -> None:
    harness = ClientHarness(welcome=False)
    call = harness.call(operations.GET, [S], timeout_ms=1000.0)
    for _ in range(99):
        harness.wait(10.0)
        report_probes(harness, None, *take_probes(harness))
    assert not call.done
    harness.wait(10.0)
    assert "1 s" in failure_of(call).text


def test_call_waits_for_crashed_primary_while_other_nodes_run() -> None:
    harness = ClientHarness()
    call = harness.put(S)
    crash(harness, A)
    assert not call.done
    crash(harness, MANAGER)  # it may be restarted, and B and C are still running
    for _ in range(20):
        harness.wait(50.0)
        report_probes(harness, NOBODY, *take_probes(harness))
    assert not call.done
    assert not harness.core.gone


def test_node_that_is_dead_in_map_is_not_probed() -> None:
    """Each probe costs a thread and a connection, four times a second, so probes of dead nodes must not pile up."""
    harness = ClientHarness()
    call = harness.put(S)
    crash(harness, A)
    harness.send_map(map_of((B, C), (B, C), version=2, a=DEAD))
    take_probes(harness)
    harness.core.disconnected(A)  # the runtime may notice the broken connection only now
    for _ in range(5):
        harness.wait(300.0)
        assert A not in take_probes(harness)
    assert not call.done


def test_broken_connection_retries_under_same_identity() -> None:
    harness = ClientHarness()
    call = harness.put(S)
    first = harness.request()
    harness.core.disconnected(A)
    harness.step()  # A replies to the HELLO, because only the connection broke
    harness.wait(1.0)
    again = harness.request()
    assert (again.to, again.batch, again.attempt) == (A, first.batch, 2)
    harness.reply(again, [7])
    assert call.single_result().version == 7


def test_rule_25_when_cluster_is_gone_only_sent_writes_are_unknown() -> None:
    harness = ClientHarness()
    sent = harness.put(S)
    crash(harness, B)
    unsent = harness.put(T)
    harness.requests()
    crash(harness, A, MANAGER)
    assert not sent.done, "C has not been contacted yet"
    assert take_probes(harness) == {A, B, MANAGER}
    harness.silent.add(C)
    harness.wait(100.0)
    assert "HELLO" in harness.kinds(C)
    harness.wait(PROBE_AFTER_MS)
    assert C in take_probes(harness)
    report_probes(harness, NOBODY, C)
    assert harness.core.gone
    assert (failure_of(sent).kind, failure_of(sent).unknown, sent.can_resubmit) == (GONE, True, False)
    assert (failure_of(unsent).kind, failure_of(unsent).unknown, unsent.can_resubmit) == (GONE, False, True)


def foreign_frame(kind: int = wire.REFUSED) -> bytes:
    """Return a frame from a process of another cluster."""
    return wire.encode(kind, CLUSTER + 1, 1, 0, 9, [0, wire.WRONG_CLUSTER, "this is another cluster"])


def test_foreign_manager_is_ignored_while_a_node_responds() -> None:
    harness = ClientHarness()
    call = harness.put(S, timeout_ms=60_000.0)
    harness.core.disconnected(MANAGER)
    for _ in range(20):
        harness.step(MANAGER, foreign_frame())
        harness.wait(REPLACED_MS / 10)
    assert not harness.core.gone
    assert harness.core.map.cluster == CLUSTER
    harness.reply(harness.requests()[-1], [7])
    assert call.single_result().version == 7


def test_cluster_is_gone_when_manager_is_foreign_and_nodes_are_silent() -> None:
    """A machine that is switched off does not refuse connections, so a long silence must be sufficient."""
    harness = ClientHarness()
    call = harness.put(S, timeout_ms=60_000.0)
    harness.silent |= {A, B, C}
    harness.core.disconnected(A)
    for _ in range(40):
        harness.step(MANAGER, foreign_frame())
        harness.wait(REPLACED_MS / 20)
    assert harness.core.gone
    assert failure_of(call).unknown


def test_client_without_map_adopts_new_cluster_id() -> None:
    harness = ClientHarness(welcome=False)
    harness.welcome()
    call = harness.call(operations.GET, [S])
    harness.step(MANAGER, foreign_frame())
    harness.wait(200.0)
    hello = [frame for to, frame in harness.sent if to == MANAGER][-1]
    assert wire.decode_header(hello).cluster == CLUSTER + 1
    assert not call.done


def test_node_on_manager_port_does_not_discard_map() -> None:
    """A client that has a map needs the manager only to learn of changes."""
    harness = ClientHarness()
    call = harness.put(S)
    harness.step(MANAGER, wire.encode(wire.HELLO_ACK, CLUSTER, C, 0, 1, [0.0, 5, "c"]))
    assert not call.done
    assert harness.core.map.version == 1
    harness.reply(harness.request(), [7])
    assert call.single_result().version == 7


def test_expired_call_reports_the_probe_result_of_a_primary_that_refuses_connections() -> None:
    harness = ClientHarness()
    call = harness.call(operations.GET, [S], timeout_ms=1000.0)
    crash(harness, A)
    for _ in range(21):
        harness.wait(50.0)
    failure = failure_of(call)
    assert failure.endpoint == harness.core.map.endpoint_of(A)
    assert failure.endpoint in failure.text
    assert NOBODY in failure.text
