"""The manager enables a feature only when all members support it, and clients use it only after that."""

import re
import zlib
from dataclasses import replace

import pytest

from tests.unit.core.client.harness import CLUSTER as CLIENTS_CLUSTER
from tests.unit.core.client.harness import ClientHarness, S, failure_of
from tests.unit.core.manager.harness import CLUSTER, ManagerHarness, boot_of
from zkv import Unsupported, UsageError, __version__
from zkv.client.translate import error_of
from zkv.core import features, operations
from zkv.core.client.calls import UNREACHABLE, Call
from zkv.core.keys import pack_tuple
from zkv.core.manager.effects import Persist, Send
from zkv.core.manager.state.pages import StatePages
from zkv.core.node.node import Node
from zkv.core.protocol import wire
from zkv.core.protocol.access import PROTOCOLS_COUNTED, Rejections
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import Announcement
from zkv.text.cluster import status_text

ALL = sorted(features.SUPPORTED)


def join_upgraded(harness, name):
    harness.names[boot_of(name)] = name
    harness.heartbeating.add(name)
    body = {"name": name[0], "endpoint": f"tcp://{name}:1".replace("'", "2"), "version": __version__, "features": ALL}
    return harness.request(wire.JOIN, name, body, cluster=0)


def upgrade(harness, name):
    harness.report_dead(name)
    join_upgraded(harness, f"{name}'")
    harness.run(200)


def upgraded_cluster():
    harness = ManagerHarness(join=False, working=True)
    for name in "ABC":
        join_upgraded(harness, name)
    harness.run(200)
    return harness


def enabled_by_welcome(harness):
    (settings, *_) = dict(harness.request(wire.HELLO, "F", None, cluster=0))[wire.WELCOME]
    return features.enabled_in(settings)


def versions(harness):
    return {node["name"]: node["version"] for node in harness.manager.status()["nodes"]}


def test_new_cluster_enables_all_features_with_its_first_map():
    harness = ManagerHarness(join=False)
    for name in "ABC":
        join_upgraded(harness, name)
    while not harness.manager.map.version:
        assert not harness.disk.features
        harness.run(50)
    assert harness.disk.features == enabled_by_welcome(harness) == features.SUPPORTED


def told_of_features(harness):
    """Return the receiver of each WELCOME with all features since the last request."""
    welcomes = [(route, header, body) for route, header, body in harness.sent if header.kind == wire.WELCOME]
    assert all(header.target == boot_of(route.decode()) for route, header, _ in welcomes)
    return sorted(route.decode() for route, _, body in welcomes if features.enabled_in(body[0]) == features.SUPPORTED)


def test_members_of_a_new_cluster_are_told_of_the_features_once_without_asking():
    harness = ManagerHarness(join=False)
    for name in "ABC":
        join_upgraded(harness, name)
    harness.run(3000)
    assert told_of_features(harness) == ["A", "B", "C"]


def test_living_members_are_told_of_the_features_when_the_last_node_is_upgraded():
    harness = ManagerHarness()
    for name in "ABC":
        assert not told_of_features(harness)
        upgrade(harness, name)
    assert told_of_features(harness) == ["A'", "B'", "C'"]


def test_members_are_told_of_the_features_that_a_manager_has_restored():
    harness = upgraded_cluster()
    harness.working, harness.disk = False, replace(harness.disk, features=frozenset())
    harness.start_manager(2)
    for name in "ABC":
        harness.request(wire.HELLO, name, [__version__, ALL, "", ALL])
    harness.run(2000)
    assert set(told_of_features(harness)) == {"A", "B", "C"}


def test_manager_is_undecided_about_forgotten_features_until_it_knows_the_releases():
    def is_undecided():
        return features.UNDECIDED in dict(harness.request(wire.HELLO, "F", None, cluster=0))[wire.WELCOME][0]

    harness = upgraded_cluster()
    assert not is_undecided()
    harness.disk = replace(harness.disk, features=frozenset())
    harness.start_manager(2)
    assert is_undecided()
    harness.request(wire.HELLO, "A", 0)  # as zkv 0.1 does
    assert not is_undecided()


@pytest.mark.parametrize(("seen", "of_b", "expected"), [(ALL, ALL, ALL), ([], ALL, []), (ALL, [], [])])
def test_forgotten_features_are_restored_without_a_dead_member_if_the_living_support_them(seen, of_b, expected):
    harness = upgraded_cluster()
    harness.report_dead("C")
    harness.run(200)
    harness.disk = replace(harness.disk, features=frozenset())
    harness.start_manager(2)
    harness.request(wire.HELLO, "A", [__version__, ALL, "", seen])
    harness.request(wire.HELLO, "B", [__version__, of_b, "", []])
    harness.run(2000)
    assert sorted(harness.disk.features) == expected


def test_features_stay_disabled_until_the_last_node_is_upgraded():
    harness = ManagerHarness(working=True)
    upgrade(harness, "A")
    upgrade(harness, "B")
    assert not enabled_by_welcome(harness)
    assert versions(harness) == {"A": __version__, "B": __version__, "C": "0.1.0"}
    assert harness.manager.status()["features"] == {"enabled": [], "pending": ALL, "blocked_by": ["C"]}
    assert re.search(r"0\.1\.0\b.*\bC\b", status_text(harness.manager.status()))
    upgrade(harness, "C")
    assert harness.disk.features == enabled_by_welcome(harness) == features.SUPPORTED
    assert [event.data["features"] for event in harness.events_of("features")] == [ALL]


@pytest.mark.parametrize("is_dead", [False, True])
def test_absent_old_node_blocks_features_and_may_return(is_dead):
    harness = ManagerHarness(working=True)
    upgrade(harness, "A")
    harness.heartbeating.discard("C")
    if is_dead:
        harness.report_dead("C")
    upgrade(harness, "B")
    harness.run(3000)
    assert not enabled_by_welcome(harness)
    assert wire.WELCOME in dict(harness.join("C'", node="C"))


def test_old_node_is_refused_after_features_are_enabled_and_the_manager_has_restarted():
    harness = upgraded_cluster()
    harness.start_manager(2)
    ((kind, (_, code, text)),) = harness.join("D")
    assert (kind, code) == (wire.REFUSED, wire.UNSUPPORTED)
    assert all(name in text for name in ALL)
    assert text.endswith(__version__)  # the advice is not cut off
    assert boot_of("D") not in harness.manager.roster.members


def test_restarted_manager_learns_versions_from_hello():
    harness = ManagerHarness(working=True)
    upgrade(harness, "A")
    harness.start_manager(2)
    assert set(versions(harness).values()) == {None}
    optional = [None] * len(Announcement._field_defaults)
    harness.request(wire.HELLO, "A'", ["9.1", [*ALL, "of-the-future"], "", [], *optional, "a later field"])
    harness.request(wire.HELLO, "B", 1234.5)
    assert versions(harness) == {"A": "9.1", "B": "0.1.0", "C": None}


def test_state_keeps_the_old_format_until_a_feature_is_enabled():
    stored = upgraded_cluster().disk
    for enabled, expected in ((frozenset(), 7), (features.SUPPORTED, 8)):
        pages = StatePages({}).write([Persist(None, replace(stored, features=enabled))])
        assert wire.unpack(zlib.decompress(pages["cluster"]))["format"] == expected
        assert StatePages(pages).stored.features == enabled


def test_state_with_an_unknown_feature_is_refused_by_name():
    stored = replace(upgraded_cluster().disk, features=frozenset({"of-the-future"}))
    with pytest.raises(UsageError, match="of-the-future"):
        StatePages(StatePages({}).write([Persist(None, stored)]))


@pytest.mark.parametrize(("trouble", "durability"), [("full", "process"), ("failed", "none"), ("rewriting", "none")])
def test_disk_trouble_degrades_the_status_until_it_ends(trouble, durability):
    harness = upgraded_cluster()
    harness.load["A"] = harness.manager.roster.load[boot_of("A")]._replace(durability=1)
    harness.run(200)
    for reported, health, kept in ((trouble, "degraded", durability), ("", "healthy", "process")):
        for _ in range(2):
            harness.request(wire.HELLO, "A", [__version__, ALL, reported, []])
        status = harness.manager.status()
        node = status["nodes"][0]
        assert (status["health"], node["disk_trouble"], node["durability"]) == (health, reported, kept)
    assert [event.data["trouble"] for event in harness.events_of("disk")] == [trouble, ""]


# --- other protocols --------------------------------------------------------------------------------------------------


def frame_of_protocol(protocol, kind=wire.HELLO):
    return wire.HEADER.pack(wire.MAGIC, protocol, kind, CLUSTER, 77, 0, 0) + wire.pack(None)


def manager_replies(frame):
    harness = ManagerHarness()
    return [
        effect.frame for effect in harness.manager.step([(b"route", frame)], harness.now_ms) if isinstance(effect, Send)
    ]


def node_replies(frame):
    return [sent for to, sent in Node("a", 2**40, "tcp://a:1").step([(b"route", frame)], 0.0) if to == b"route"]


@pytest.mark.parametrize("replies", [manager_replies, node_replies])
@pytest.mark.parametrize("protocol", [3, 10])
def test_peer_of_another_protocol_is_refused_in_its_own_protocol(replies, protocol):
    (reply,) = replies(frame_of_protocol(protocol))
    assert wire.HEADER.unpack_from(reply)[:6] == (wire.MAGIC, protocol, wire.REFUSED, CLUSTER, 0, 77)
    assert wire.decode_body(reply)[1] == wire.UNSUPPORTED
    assert replies(frame_of_protocol(protocol, wire.REFUSED)) == []


def test_other_protocol_appears_in_status_and_once_in_the_events():
    harness = ManagerHarness()
    for _ in range(3):
        harness.manager.step([(b"route", frame_of_protocol(3))], harness.now_ms)
    status = harness.manager.status()
    assert status["rejected"] == {"protocol 3": 3}
    assert "protocol 3" in status_text(status)
    assert [event["protocol"] for event in harness.manager.log.after(0, 100) if event["kind"] == "protocol"] == [3]


def test_counts_of_other_protocols_are_bounded():
    rejections = Rejections()
    for protocol in range(10, 256):
        rejections.add(b"route", frame_of_protocol(protocol), 0.0)
    assert len(rejections.counts) == PROTOCOLS_COUNTED + 1


def test_client_fails_at_once_when_its_protocol_is_refused():
    talk = ClientHarness(welcome=False)
    call = talk.put(S)
    talk.step(MANAGER, wire.encode(wire.REFUSED, 0, 0, 77, 0, [0, wire.UNSUPPORTED, "protocol 9 is not supported"]))
    assert isinstance(error_of(failure_of(call), "tcp://m:1"), Unsupported)


# --- clients and features ---------------------------------------------------------------------------------------------


@pytest.fixture
def talk(monkeypatch):
    """A client for which `append` needs a feature."""
    monkeypatch.setitem(operations.FEATURE_OF, operations.APPEND, "appending")
    return ClientHarness()


def welcome(talk, *enabled, **settings):
    body = [features.as_setting(enabled) | settings, "tcp://m:1", "tcp://m:2", 1, 0]
    talk.step(MANAGER, wire.encode(wire.WELCOME, CLIENTS_CLUSTER, 1, 0, 1, body))


@pytest.mark.parametrize("op", [operations.APPEND, bytes([operations.PUT, operations.APPEND])])
def test_call_that_needs_a_missing_feature_fails_unsent_and_names_it(talk, op):
    count = 1 if isinstance(op, int) else len(op)
    call = talk.call(op, [S] * count, ["x"] * count)
    assert "HELLO" in talk.kinds(MANAGER)
    welcome(talk, "another")
    error = error_of(failure_of(call), "tcp://m:1")
    assert isinstance(error, Unsupported)
    assert "appending" in str(error)
    assert not error.outcome_unknown
    assert talk.requests() == []


@pytest.mark.parametrize("keys", [[pack_tuple((S, 1))], [S, pack_tuple((S, 1))], [b"a", pack_tuple((S, 1))]])
def test_tuple_key_is_sent_only_once_the_cluster_has_transactions(talk, keys):
    call = talk.call(operations.GET, keys)
    welcome(talk, *features.SUPPORTED - {features.TRANSACTIONS})
    error = error_of(failure_of(call), "tcp://m:1")
    assert isinstance(error, Unsupported)
    assert features.TRANSACTIONS in str(error)
    assert talk.requests() == []
    talk.wait(1000)
    talk.call(operations.GET, keys)
    welcome(talk, *features.SUPPORTED)
    assert keys[-1] in [key for request in talk.requests() for key in request.keys]


def test_client_asks_again_for_a_feature_that_was_missing_earlier(talk):
    welcome(talk)
    talk.wait(1000)
    call = talk.call(operations.APPEND, [S], ["x"])
    assert not call.done
    welcome(talk, "appending")
    assert talk.request().op == operations.APPEND


def test_call_waits_while_the_manager_is_undecided(talk):
    call = talk.call(operations.APPEND, [S], ["x"])
    welcome(talk, **{features.UNDECIDED: True})
    assert not call.done
    welcome(talk, "appending")
    assert talk.request().op == operations.APPEND


def test_client_keeps_a_feature_that_the_manager_has_forgotten(talk):
    welcome(talk, "appending")
    welcome(talk)
    talk.call(operations.APPEND, [S], ["x"])
    assert talk.request().op == operations.APPEND


def test_other_calls_proceed_while_one_waits_for_a_feature(talk):
    waiting = talk.call(operations.APPEND, [S], ["x"], timeout_ms=500)
    talk.put(S)
    assert talk.request().op == operations.PUT
    talk.wait(600)
    assert (failure_of(waiting).kind, failure_of(waiting).unknown) == (UNREACHABLE, False)


def test_fast_path_does_not_bypass_the_gate(talk):
    talk.put(S)
    talk.reply(talk.request(), [1])
    talk.step()
    assert talk.core.send_fast(Call(operations.APPEND, [S], ["x"], 0.0, 5000.0), talk.now_ms) is None
    assert talk.core.send_fast(Call(operations.PUT, [S], ["x"], 0.0, 5000.0), talk.now_ms) is not None
