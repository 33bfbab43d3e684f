"""The cluster version rises once all members run this release, and processes that are too old for it are refused."""

import re
import zlib
from dataclasses import replace

import pytest

from tests.unit.core.client.harness import CLUSTER as CLIENTS_CLUSTER
from tests.unit.core.client.harness import ClientHarness, S, failure_of
from tests.unit.core.manager.harness import CLUSTER, ManagerHarness, boot_of
from zkv import Unsupported, UsageError, __version__
from zkv.client.translate import error_of
from zkv.core import cluster_version
from zkv.core.cluster_version import CURRENT, PREVIOUS, UNKNOWN, UPGRADE_STEP
from zkv.core.manager.effects import Persist, Send
from zkv.core.manager.membership.releases import OUTDATED_SILENCE_MS
from zkv.core.manager.membership.roster import FORGET_DEAD_MS
from zkv.core.manager.state.pages import StatePages
from zkv.core.node.node import Node
from zkv.core.protocol import wire
from zkv.core.protocol.access import PROTOCOLS_COUNTED, Rejections
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import CODECS, Announcement, Join, read
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import UP, Member, Shard, ShardMap
from zkv.text.cluster import status_text

LAST = "0.8.0"
TOO_OLD = "0.7.0"


def upgrade(harness, name):
    harness.report_dead(name)
    harness.join(f"{name}'", endpoint=f"tcp://{name}:2", node=name, release=__version__)
    harness.run(200)


def announce(harness, name, release=__version__, **fields):
    announcement = Announcement(release, [], "", [])._replace(**fields)
    return harness.request(wire.HELLO, name, CODECS[Announcement].encode(announcement))


def welcome_settings(harness):
    return dict(harness.request(wire.HELLO, "F", {"release": __version__}, cluster=0))[wire.WELCOME][0]


def refusal_in(replies):
    ((kind, (_, code, text)),) = replies
    assert (kind, code) == (wire.REFUSED, wire.UNSUPPORTED)
    return text


def releases(harness):
    return {node["name"]: node["version"] for node in harness.manager.status()["nodes"]}


def told_of_version(harness):
    """Return the receiver of each WELCOME with the current version since the last request."""
    welcomes = [(route, header, body) for route, header, body in harness.sent if header.kind == wire.WELCOME]
    assert all(header.target == boot_of(route.decode()) for route, header, _ in welcomes)
    return sorted(route.decode() for route, _, body in welcomes if cluster_version.in_settings(body[0]) == CURRENT)


def test_current_version_is_that_of_this_release():
    assert __version__.startswith(f"{cluster_version.release_of(CURRENT)}.")


@pytest.mark.parametrize(
    ("release", "version"),
    [(None, 0), ("x", 0), ("0.7.3", 7), ("0.8.0", 8), ("0.9.0.dev1", 9), ("0.10.0", 9), ("1.0", 9)],
)
def test_release_supports_the_version_of_its_number(release, version):
    assert cluster_version.of_release(release) == version


def test_new_cluster_has_the_current_version_with_its_first_map_and_tells_its_members_once():
    harness = ManagerHarness(join=False)
    for name in "ABC":
        harness.join(name)
    while not harness.manager.map.version:
        assert harness.disk.cluster_version == UNKNOWN
        harness.run(50)
    assert harness.disk.cluster_version == CURRENT
    harness.run(3000)
    assert told_of_version(harness) == ["A", "B", "C"]


def test_version_rises_when_the_last_node_is_upgraded():
    harness = ManagerHarness(working=True, release=LAST)
    upgrade(harness, "A")
    upgrade(harness, "B")
    status = harness.manager.status()
    assert releases(harness) == {"A": __version__, "B": __version__, "C": LAST}
    assert (status["cluster_version"], status["held_back_by"]) == (PREVIOUS, ["C"])
    assert re.search(r"cluster version 8\b.*\bC\b", status_text(status))
    assert harness.disk.cluster_version == cluster_version.in_settings(welcome_settings(harness)) == PREVIOUS
    harness.working = False
    upgrade(harness, "C")
    assert told_of_version(harness) == ["A'", "B'", "C'"]
    assert harness.disk.cluster_version == cluster_version.in_settings(welcome_settings(harness)) == CURRENT
    assert harness.manager.status()["held_back_by"] == []
    assert [event.data["cluster_version"] for event in harness.events_of("version")] == [CURRENT]


def test_version_is_stored_before_any_frame_shows_it():
    harness = ManagerHarness(working=True, release=LAST)
    upgrade(harness, "A")
    upgrade(harness, "B")
    harness.report_dead("C")
    harness.names[boot_of("C'")] = "C'"
    join = {"name": "C", "endpoint": "tcp://C:2", "version": __version__}
    effects = harness.step([harness.frame(wire.JOIN, "C'", join, cluster=0)])
    stored, *others = [effect for effect in effects if isinstance(effect, Persist | Send)]
    assert stored.cluster_version == CURRENT
    assert others


@pytest.mark.parametrize("is_dead", [False, True])
def test_absent_old_node_holds_the_version_back_and_may_return(is_dead):
    harness = ManagerHarness(working=True, release=LAST)
    upgrade(harness, "A")
    harness.heartbeating.discard("C")
    if is_dead:
        harness.report_dead("C")
    upgrade(harness, "B")
    harness.run(3000)
    assert harness.disk.cluster_version == PREVIOUS
    assert wire.WELCOME in dict(harness.join("C'", node="C"))


def test_missing_old_node_holds_the_version_back_until_the_operator_forgets_it():
    harness = ManagerHarness(working=True, release=LAST, replicas=2)
    upgrade(harness, "A")
    upgrade(harness, "B")
    harness.heartbeating.discard("C")
    harness.report_dead("C")
    harness.run(FORGET_DEAD_MS + 10_000)
    assert boot_of("C") not in harness.manager.roster.members
    assert (harness.disk.cluster_version, harness.manager.status()["held_back_by"]) == (PREVIOUS, ["C"])
    harness.admin("forget", name="C")
    harness.run(3000)
    assert harness.disk.cluster_version == CURRENT


def test_old_node_is_refused_after_the_version_has_risen_and_the_manager_has_restarted():
    harness = ManagerHarness()
    harness.start_manager(2)
    assert refusal_in(harness.join("D", release=LAST)).endswith("start the node with zkv 0.9")
    assert boot_of("D") not in harness.manager.roster.members


@pytest.mark.parametrize("release", [TOO_OLD, None])
def test_node_before_the_previous_release_cannot_join(release):
    harness = ManagerHarness(join=False, release=release)
    assert UPGRADE_STEP in refusal_in(harness.join("A"))
    assert not harness.manager.roster.members


@pytest.mark.parametrize(
    ("remembered", "expected"),
    [(CURRENT, CURRENT), (PREVIOUS, PREVIOUS), (PREVIOUS - 1, UNKNOWN)],
    ids=["current", "previous", "older"],
)
def test_forgotten_version_is_restored_from_one_member(remembered, expected):
    harness = ManagerHarness()
    harness.disk = replace(harness.disk, cluster_version=UNKNOWN)
    harness.start_manager(2)
    announce(harness, "A", cluster_version=remembered)
    assert harness.disk.cluster_version == expected


def test_manager_without_a_state_adopts_the_version_with_the_map():
    harness = ManagerHarness()
    shard_map = harness.manager.map
    harness.disk = None
    harness.manager = manager = type(harness.manager)(harness.settings, 2, "", "", None, CLUSTER + 1, harness.now_ms)
    settings = harness.settings.to_wire() | {cluster_version.SETTING: CURRENT}
    join = {"name": "A", "endpoint": "tcp://A:1", "version": __version__, "settings": settings}
    for kind, body in (wire.JOIN, join), (wire.MAP, shard_map.to_wire()):
        frame = wire.encode(kind, CLUSTER, boot_of("A"), 0, shard_map.version, body)
        effects = manager.step([(b"A", frame)], harness.now_ms)
    assert (effects[0].created.map, effects[0].created.cluster_version) == (shard_map, CURRENT)


@pytest.mark.parametrize("stored", [UNKNOWN, PREVIOUS - 1])
def test_manager_that_meets_a_member_that_is_too_old_changes_nothing_while_it_runs(stored):
    harness = ManagerHarness(on_loss="reset")
    before = harness.disk = replace(harness.disk, cluster_version=stored)
    harness.start_manager(2)
    harness.run(1000)  # heartbeats can arrive before the first announcement
    for _ in range(30):
        announce(harness, "A")
        announce(harness, "B", LAST)
        assert UPGRADE_STEP in refusal_in(announce(harness, "C", TOO_OLD))
        harness.run(1000)
    assert (harness.disk.map, harness.disk.cluster_version) == (before.map, stored)
    assert UPGRADE_STEP in harness.manager.status()["recovery"]
    assert harness.manager.status()["has_outdated_nodes"]
    assert [event.data["node"] for event in harness.events_of("protocol")] == ["C"]
    harness.sent.clear()
    harness.step([(b"client", wire.encode(wire.HELLO, 0, 99, 0, 0, {"release": __version__}))])
    assert UPGRADE_STEP in refusal_in([(header.kind, body) for _, header, body in harness.sent])

    harness.heartbeating.discard("C")
    harness.run(OUTDATED_SILENCE_MS + 1000)
    assert harness.disk.map.version > before.map.version
    assert harness.disk.cluster_version == PREVIOUS


def test_restarted_manager_learns_releases_from_hello():
    harness = ManagerHarness()
    harness.start_manager(2)
    assert set(releases(harness).values()) == {None}
    optional = [None] * len(Announcement._field_defaults)
    harness.request(wire.HELLO, "A", ["9.1", [], "", [], *optional, "a later field"])
    assert releases(harness) == {"A": "9.1", "B": None, "C": None}


@pytest.mark.parametrize("body", [{"release": LAST}, {"release": __version__}, {"release": "0.10.0"}])
def test_client_of_the_previous_release_or_later_is_welcomed(body):
    settings = dict(ManagerHarness().request(wire.HELLO, "F", body, cluster=0))[wire.WELCOME][0]
    assert cluster_version.manager_refusal(settings) is None


@pytest.mark.parametrize("body", [None, 1234.5, {}, {"release": 8}, {"release": TOO_OLD}])
def test_client_that_states_no_release_or_too_old_a_one_is_refused_with_the_step_to_take(body):
    assert "upgrade zkv in the client's" in refusal_in(ManagerHarness().request(wire.HELLO, "F", body, cluster=0))


@pytest.mark.parametrize(
    ("version", "features"), [(UNKNOWN, []), (8, ["cluster-version-8"]), (9, ["cluster-version-9"])]
)
def test_state_with_a_version_names_a_feature_that_releases_without_versions_refuse(version, features):
    pages = StatePages({}).write([Persist(None, replace(ManagerHarness().disk, cluster_version=version))])
    page = wire.unpack(zlib.decompress(pages["cluster"]))
    assert (page["format"], page["features"]) == (8, features)
    assert StatePages(pages).stored.cluster_version == version


def test_state_with_a_later_version_is_refused():
    stored = replace(ManagerHarness().disk, cluster_version=CURRENT + 1)
    with pytest.raises(UsageError, match=r"zkv 0\.10"):
        StatePages(StatePages({}).write([Persist(None, stored)]))


@pytest.mark.parametrize(("trouble", "durability"), [("full", "process"), ("failed", "none")])
def test_disk_trouble_degrades_the_status_until_it_ends(trouble, durability):
    harness = ManagerHarness(working=True)
    harness.load["A"] = harness.manager.roster.load[boot_of("A")]._replace(durability=1)
    harness.run(200)
    for reported, health, kept in ((trouble, "degraded", durability), ("", "healthy", "process")):
        for _ in range(2):
            harness.request(wire.HELLO, "A", [__version__, [], reported, []])
        status = harness.manager.status()
        node = status["nodes"][0]
        assert (status["health"], node["disk_trouble"], node["durability"]) == (health, reported, kept)
    assert [event.data["trouble"] for event in harness.events_of("disk")] == [trouble, ""]


def test_node_of_the_last_release_that_rewrites_its_wal_still_counts_as_failed():
    harness = ManagerHarness(working=True)
    for reported in ("failed", "rewriting"):
        harness.request(wire.HELLO, "A", [__version__, [], reported, []])
    assert [event.data["trouble"] for event in harness.events_of("disk")] == ["failed"]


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


# --- nodes and clients ------------------------------------------------------------------------------------------------

NODE = 2**40
OF_THIS = {cluster_version.SETTING: CURRENT, cluster_version.MANAGER_RELEASE: __version__}
OF_LAST = {cluster_version.SETTING: PREVIOUS, cluster_version.MANAGER_RELEASE: LAST}
SUPPORTED = [(OF_LAST, PREVIOUS), (OF_LAST | {cluster_version.SETTING: UNKNOWN}, UNKNOWN), (OF_THIS, CURRENT)]
UNSUPPORTED = {
    "no release": {"features": "users"},
    "unfinished upgrade": OF_LAST | {cluster_version.SETTING: PREVIOUS - 1},
}


def welcome(entries, cluster=CLUSTER, manager=1):
    body = [ClusterSettings(shards=1).to_wire() | entries, "tcp://m:1", "tcp://m:2", manager, 0]
    return wire.encode(wire.WELCOME, cluster, manager, 0, 1, body)


def map_frame(version, manager):
    members = {NODE: Member(NODE, "a", "tcp://a:1", "", 1.0, UP)}
    shard_map = ShardMap(CLUSTER, version, members, (Shard(1, 1, (NODE,)),))
    return wire.encode(wire.MAP, CLUSTER, manager, 0, version, shard_map.to_wire())


@pytest.mark.parametrize(("entries", "version"), SUPPORTED)
def test_node_learns_the_version_and_repeats_it_to_a_new_manager(entries, version):
    node = Node("a", NODE, "tcp://a:1")
    node.step([(MANAGER, welcome(entries)), (MANAGER, map_frame(1, 1))], 0.0)
    node.step([], 100.0)
    sent = node.step([(MANAGER, welcome(OF_THIS | {cluster_version.SETTING: UNKNOWN}, manager=2))], 1000.0)
    sent += node.step([], 5000.0)
    join = next(read(Join, frame) for _, frame in sent if frame[wire.KIND_OFFSET] == wire.JOIN)
    assert node.state.cluster_version == cluster_version.in_settings(join.settings) == version


@pytest.mark.parametrize("name", UNSUPPORTED)
def test_new_node_stops_when_it_meets_a_cluster_that_is_too_old(name):
    node = Node("a", NODE, "tcp://a:1")
    node.step([(MANAGER, welcome(UNSUPPORTED[name])), (MANAGER, map_frame(1, 1))], 0.0)
    assert UPGRADE_STEP in node.manager_link.rejected
    assert not node.state.map.version


def test_member_ignores_a_manager_of_the_previous_release_once_the_version_has_risen():
    node = Node("a", NODE, "tcp://a:1")
    node.step([(MANAGER, welcome(OF_THIS)), (MANAGER, map_frame(1, 1))], 0.0)
    node.step([(MANAGER, welcome(OF_LAST, manager=2)), (MANAGER, map_frame(2, 2))], 1000.0)
    assert (node.state.map.version, node.manager_link.rejected) == (1, None)
    assert "zkv 0.9" in node.manager_link.trouble
    node.step([(MANAGER, welcome(OF_THIS, manager=3)), (MANAGER, map_frame(2, 3))], 2000.0)
    assert (node.state.map.version, node.manager_link.trouble) == (2, None)


@pytest.mark.parametrize(("entries", "version"), SUPPORTED)
def test_client_states_its_release_and_learns_the_version(entries, version):
    talk = ClientHarness(welcome=False)
    call = talk.put(S)
    hello = next(frame for to, frame in talk.sent if to == MANAGER and frame[wire.KIND_OFFSET] == wire.HELLO)
    assert wire.decode_body(hello) == {"release": __version__}
    talk.step(MANAGER, welcome(entries, CLIENTS_CLUSTER))
    assert not call.done
    assert talk.core.state.cluster_version == version


def test_client_that_is_given_an_old_node_fails_with_the_step_to_take():
    talk = ClientHarness(welcome=False)
    call = talk.put(S)
    talk.step(MANAGER, wire.encode(wire.HELLO_ACK, CLIENTS_CLUSTER, NODE, 0, 1, [{"release": __version__}, 5, "a"]))
    assert UPGRADE_STEP in failure_of(call).text


@pytest.mark.parametrize("name", UNSUPPORTED)
def test_client_refuses_each_call_to_a_cluster_that_is_too_old_until_it_is_upgraded(name):
    talk = ClientHarness(welcome=False)
    shard_map = ClientHarness().core.map
    for _ in range(2):
        call = talk.put(S)
        talk.step(MANAGER, welcome(UNSUPPORTED[name], CLIENTS_CLUSTER))
        talk.send_map(shard_map)
        error = error_of(failure_of(call), "tcp://m:1")
        assert isinstance(error, Unsupported)
        assert UPGRADE_STEP in str(error)
        assert talk.requests() == []
    talk.put(S)
    talk.step(MANAGER, welcome(OF_LAST, CLIENTS_CLUSTER))
    talk.send_map(shard_map)
    assert talk.request().keys == [S]
