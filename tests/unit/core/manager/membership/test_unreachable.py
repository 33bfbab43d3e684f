"""What the status says about nodes that the manager can hear but others cannot reach."""

from __future__ import annotations

from tests.support.wording import check_wording
from tests.unit.core.manager.harness import ManagerHarness, boot_of
from zkv.core.protocol import wire


def reasons(harness: ManagerHarness) -> list[str]:
    return [node["reason"] for node in harness.manager.status()["unreachable"]]


def check_reasons(harness: ManagerHarness, endpoints: dict[str, str]) -> None:
    """Assert that the status lists exactly these nodes, each with a reason that gives its name and endpoint."""
    listed = harness.manager.status()["unreachable"]
    assert [(node["name"], node["endpoint"]) for node in listed] == list(endpoints.items())
    for node in listed:
        assert {node["name"], node["endpoint"]} <= set(node["reason"].replace(",", " ").split())
        check_wording(node["reason"])


def test_loopback_nodes_are_reported_and_refused_when_another_host_joins() -> None:
    harness = ManagerHarness("ABC", join=False)
    harness.join("A", endpoint="tcp://127.0.0.1:4000")
    harness.join("B", endpoint="tcp://127.0.0.1:4001")
    harness.run(200)
    assert not reasons(harness), "a cluster on one machine"
    harness.names[boot_of("C")] = "C"
    harness.heartbeating.add("C")
    body = {"name": "C", "endpoint": "tcp://10.0.0.3:4000", "bound": True, "stack": 2}
    assert harness.request(wire.JOIN, "C", body, cluster=0)[0][0] == wire.WELCOME
    check_reasons(harness, {"A": "tcp://127.0.0.1:4000", "B": "tcp://127.0.0.1:4001"})
    harness.run(1000)
    assert harness.manager.status()["health"] == "forming", "such a cluster could not work"
    ((kind, (_, code, text)),) = harness.join("D", endpoint="tcp://127.0.0.1:4002")
    assert (kind, code) == (wire.REFUSED, wire.BAD_REQUEST)
    assert "tcp://127.0.0.1:4002" in text
    check_wording(text)
    harness.heartbeating.clear()
    harness.run(3000)
    assert not reasons(harness), "silent nodes are not listed"


def test_remote_node_is_refused_by_a_cluster_on_loopback() -> None:
    harness = ManagerHarness("AB", join=False, replicas=1)
    for number, name in enumerate("AB"):
        harness.join(name, endpoint=f"tcp://127.0.0.1:400{number}")
    harness.run(200)
    body = {"name": "C", "endpoint": "tcp://10.0.0.3:4000", "bound": True, "stack": 2}
    harness.names[boot_of("C")] = "C"
    ((kind, (_, _, text)),) = harness.request(wire.JOIN, "C", body, cluster=0)
    assert kind == wire.REFUSED
    assert "tcp://127.0.0.1:4000" in text
    check_wording(text)
    assert not reasons(harness)


def test_loopback_addresses_on_several_hosts_are_accepted_as_tunnels() -> None:
    harness = ManagerHarness("AB", join=False, replicas=1)
    harness.join("A", endpoint="tcp://127.0.0.1:4000")
    harness.names[boot_of("B")] = "B"
    harness.heartbeating.add("B")
    harness.request(
        wire.JOIN, "B", {"name": "B", "endpoint": "tcp://127.0.0.1:4001", "bound": True, "stack": 2}, cluster=0
    )
    harness.run(200)
    assert harness.manager.status()["health"] != "forming"
    assert not reasons(harness)


def test_peer_report_is_shown_for_a_minute() -> None:
    harness = ManagerHarness("ABCD", shards=4, working=True)
    harness.peer_reports = dict.fromkeys("BCD", "A")
    harness.run(2000)
    harness.peer_reports.clear()
    check_reasons(harness, {"A": "tcp://A:1"})
    harness.run(60_000)
    assert not reasons(harness)


def test_report_of_a_client_that_reaches_no_node_is_shown() -> None:
    """The manager does not act on the report, but shows it: the client may be on another host while all nodes use
    loopback.
    """
    harness = ManagerHarness("AB", join=False, replicas=1)
    for number, name in enumerate("AB"):
        harness.join(name, endpoint=f"tcp://127.0.0.1:400{number}")
    harness.run(200)
    harness.client_reports = {7: "A B"}
    harness.run(2000)
    assert not harness.events_of("shunned")
    check_reasons(harness, {"A": "tcp://127.0.0.1:4000", "B": "tcp://127.0.0.1:4001"})
