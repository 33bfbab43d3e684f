"""The text and progress bars that are made from the manager's replies. The expected text is in `golden/`."""

from __future__ import annotations

import io
import re
from typing import Any

from rich.console import Console

from tests.support.wording import check_wording, raises
from tests.unit.text.golden_files import check_golden
from tests.unit.text.replies import GOLDEN, LOST, TWO, node, status
from zkv.cli.common.live import dashboard
from zkv.cli.common.progress_bars import Bar, ProgressTracker
from zkv.core.shardmap import DEAD, DOWN, UP, Member, Shard, ShardMap
from zkv.errors import UsageError
from zkv.text.cluster import (
    advice_text,
    declare_dead_text,
    event_line,
    headline,
    loss_text,
    lost_shards,
    map_json,
    map_text,
    rebalance_text,
    remarks,
    resolve_members,
    spans,
    status_text,
    target_copies,
)


def moving(shards: int, left: int, sent: int) -> dict[str, int]:
    return {"shards": shards, "left_keys": left, "fill_keys": sent, "fill_bytes": 0}


def test_healthy_status_has_only_headline_and_table() -> None:
    text = status_text(status(*TWO))
    assert len(text.split("\n\n")[0].splitlines()) == 1
    check_golden(GOLDEN / "healthy.txt", text)


MEMORY = {"bytes": 3072, "limit_bytes": 8192, "over": [], "refusing": [], "largest": "server2", "fits_after_loss": True}
CONDITIONS = {
    "forming": {"health": "forming", "expected_nodes": 3},
    "lost, replicas dead": LOST | {"health": "unavailable", "inactive_shards": 3},
    "lost, during recovery": LOST | {"health": "unavailable", "recovery": "RECOVERY"},
    "unreachable": {"unreachable": [{"reason": "REASON"}]},
    "foreign nodes": {"visitors": [{"name": name, "cluster": "0c"} for name in ("server1", "a\x1bb")]},
    "under-replicated": {"short_shards": 1},
    "backfill": {"moving": moving(3, 40, 2)},
    "memory fits": {"memory": MEMORY},
    "memory of the only node": {"nodes": TWO[:1], "memory": MEMORY | {"fits_after_loss": False}},
    "memory over limit": {
        "nodes": [TWO[0], node("server2", 8, 8, bytes=3072, limit_bytes=2048)],
        "memory": MEMORY | {"bytes": 5120, "limit_bytes": 6144, "over": ["server2"], "fits_after_loss": False},
    },
    "mixed durability, spilled values": {
        "nodes": [
            node("server1", 8, 8, durability="process", log_bytes=4096, away_bytes=2048),
            node("server2", 8, 8, durability="disk", log_bytes=2048),
        ]
    },
    "one node without durability": {"nodes": [TWO[0], node("server2", 8, 8, durability="disk", log_bytes=2048)]},
    "same secret": {"secrets": 0x1D825E16, "nodes": [node | {"secrets": 0x1D825E16} for node in TWO]},
    "different secrets": {"secrets": 0x1D825E16, "nodes": [TWO[0] | {"secrets": 0x1D825E16}, TWO[1]]},
    "WAL replay": {"reading": {"server2": 0.417}},
    "resets": {"resets": 4},
    "drain": {"nodes": [TWO[0], node("server2", 1, 2, draining=True)]},
    "refused shard map file": {
        "withheld_shards": 1,
        "layout": {"file": "/a/map.json", "accepted_ms": 0, "refused": "REASON", "warnings": ["WARNING"]},
    },
}


def test_status_remarks_describe_each_condition() -> None:
    lines = []
    for name, changes in CONDITIONS.items():
        lines += [f"== {name}", *status_text(status(*TWO) | changes).split("\n\n")[0].split("\n")[1:]]
    check_golden(GOLDEN / "remarks.txt", "\n".join(lines))


def test_weight_and_backfill_columns_appear_when_used() -> None:
    text = status_text(status(TWO[0], node("server2", 0, 0, weight=2.0, fill_left_keys=7, draining=True)))
    assert text.splitlines()[-1].split()[:5] == ["server2", "draining", "tcp://127.0.0.1:5562", "-", "2.0"]
    check_golden(GOLDEN / "weight-columns.txt", text)


def test_memory_columns_appear_when_used() -> None:
    limited = node("server2", 8, 8, bytes=3072, limit_bytes=2048, refused=3)
    text = status_text(status(node("server1", 8, 8, evicted=7), limited))
    assert text.splitlines()[-2].split()[-5:] == ["-", "7", "0", "12", "%"]
    check_golden(GOLDEN / "memory-columns.txt", text)


def test_target_copies_follow_weights_up_to_shard_count() -> None:
    nodes = [node("server1", 0, 0), node("server2", 0, 0), node("server3", 0, 0, weight=2.0)]
    assert target_copies(status(*nodes)) == {"server1": 8, "server2": 8, "server3": 16}
    assert target_copies(status(*nodes[:2], node("server3", 0, 0, draining=True))) == {"server1": 16, "server2": 16}


MEMBERS = {
    boot: Member(boot, f"server{boot}", f"tcp://h:{boot}", "", 1.0, state)
    for boot, state in ((1, UP), (2, UP), (3, DOWN), (4, DEAD))
}
MAP = ShardMap(
    9,
    7,
    MEMBERS,
    (
        Shard(1, 1, (1, 2)),
        Shard(1, 1, (1, 2)),
        Shard(2, 5, (2, 1), learners=(3,)),
        Shard(3, 6, (1, 2), withheld=True),
        Shard(4, 6, (4, 3)),
        Shard(1, 1, (2, 4)),
        Shard(4, 6, (4, 3)),
    ),
)


def test_map_marks_learners_failed_nodes_and_withheld_shards() -> None:
    check_golden(GOLDEN / "map.txt", map_text(MAP))
    shards = map_json(MAP)["shards"]
    assert shards[2] == {
        "shard": 2,
        "epoch": 2,
        "replicas": ["server2", "server1"],
        "learners": ["server3"],
        "withheld": False,
    }


def test_map_shows_a_stopped_node_as_the_status_does() -> None:
    found = status(*TWO, node("server3", 0, 2, state="down"), node("server4", 2, 1, state="dead", absence="stopped"))
    assert map_text(MAP, found) == map_text(MAP).replace("server4 (dead)", "server4 (stopped)")
    assert "server4 (stopped)" in loss_text(MAP, [4], found)


def test_loss_text_lists_lost_shards_and_their_replicas() -> None:
    assert lost_shards(MAP) == [4, 6]
    check_golden(GOLDEN / "reset-shards.txt", loss_text(MAP, [4, 6]))


def test_resolve_members_accepts_names_and_boot_ids() -> None:
    assert [member.boot for member in resolve_members(MAP, ["server3", "0000000000000001"])] == [3, 1]
    check_golden(GOLDEN / "declare-dead.txt", declare_dead_text(MAP, resolve_members(MAP, ["server3"])))
    with raises(UsageError) as refused:
        resolve_members(MAP, ["server4"])
    assert "server4" in str(refused.value)
    assert "server1, server2, server3" in str(refused.value)


def test_resolve_members_with_reused_name_returns_old_member() -> None:
    both = {**MEMBERS, 5: MEMBERS[3]._replace(boot=5, state=UP)}
    assert [member.boot for member in resolve_members(ShardMap(9, 7, both, MAP.shards), ["server3"])] == [3]


def test_spans_merges_ranges_and_truncates() -> None:
    assert spans([3, 1, 2, 7]) == "1-3, 7"
    assert spans(list(range(0, 100, 2)), shown=2) == "0, 2, …"


def test_rebalance_text_sums_moves_by_source_and_target() -> None:
    def move(sources: list[str], targets: list[str], keys: int, size: int) -> dict[str, Any]:
        return {"shard": 0, "from": sources, "to": targets, "keys": keys, "bytes": size}

    moves = [move(["a"], ["c"], 5, 1024), move(["a"], ["c"], 5, 1024), move([], ["c"], 4, 10), move(["b"], [], 0, 0)]
    plan = {"moves": moves, "copies": 3, "primaries": 1, "keys": 14, "bytes": 2058, "balanced": False, "bound": {}}
    balanced = plan | {"moves": [], "balanced": True, "bound": {"copies": 0.5, "primaries": 2.0}}
    texts = rebalance_text(plan, begun=False), rebalance_text(plan, begun=True), rebalance_text(balanced, begun=False)
    check_golden(GOLDEN / "rebalance.txt", "\n==\n".join(texts))


def test_advice_and_event_are_formatted() -> None:
    figures = {"nodes": 3, "bytes": 2048, "replicas": 2, "busy_permille": 801}
    reply = {"advice": "add", "node": None, "reason": "too busy", "figures": figures}
    drain = {"advice": "drain", "node": "server2", "reason": "idle", "figures": {}}
    check_golden(GOLDEN / "advice.txt", f"{advice_text(reply)}\n==\n{advice_text(drain)}")
    line = event_line({"number": 3, "time_ms": 1_700_000_000_123, "kind": "join", "text": "server1 joins"})
    assert line.endswith(".123  join            server1 joins")


# --- bars ---------------------------------------------------------------------------------------------------------


def progress(bars: list[Bar]) -> list[tuple[int, int]]:
    """Check the wording of the bars' labels, and return each bar's (done, total)."""
    for bar in bars:
        check_wording(bar.label)
    return [(bar.done, bar.total) for bar in bars]


def test_bar_total_is_remaining_work_when_first_seen() -> None:
    tracker = ProgressTracker()
    assert tracker.update(status(*TWO)) == []
    assert progress(tracker.update(status(*TWO, short_shards=10))) == [(0, 10)]
    assert progress(tracker.update(status(*TWO, short_shards=4))) == [(6, 10)]
    assert tracker.update(status(*TWO)) == []
    assert progress(tracker.update(status(*TWO, short_shards=3))) == [(0, 3)]


def test_bars_track_drains_joins_and_backfills() -> None:
    tracker = ProgressTracker()
    tracker.update(status(*TWO, moving=moving(0, 0, 100)))
    leaving = node("server2", 4, 4, draining=True)
    drain, backfill = tracker.update(status(TWO[0], leaving, moving=moving(2, 30, 120)))
    assert progress([drain, backfill]) == [(0, 8), (20, 50)]
    assert ("server2" in drain.label, "2" in backfill.label) == (True, True)
    # server3 has joined, and lacks most of its 10.67 replicas.
    join, backfill = tracker.update(status(*TWO, node("server3", 0, 2), moving=moving(1, 0, 150)))
    assert progress([join, backfill]) == [(0, 9), (50, 50)]
    assert ("server3" in join.label, "1" in backfill.label) == (True, True)


def test_dashboard_shows_status_bars_and_literal_events() -> None:
    out = io.StringIO()
    console = Console(file=out, width=120, force_terminal=True, color_system=None)
    event = {"number": 1, "time_ms": 0, "kind": "join", "text": "server1 [bold] joins"}
    shown = status(*TWO, short_shards=2)
    console.print(dashboard(shown, [Bar("LABEL", 3, 8)], [event]))
    text = out.getvalue()
    (remark,) = remarks(shown)
    for part in (headline(shown), remark, "tcp://127.0.0.1:5562", "server1 [bold]"):
        assert part in text
    assert re.search(r"LABEL\D+3\D+8", text)


def test_node_that_has_not_reported_yet_is_not_said_to_lack_durability() -> None:
    durable = node("server1", 8, 8, durability="disk", disk=True)
    assert "durability: disk" in status_text(status(durable, node("server2", 8, 8, disk=True)))
    assert "NONE" in status_text(status(durable, node("server2", 8, 8, disk=True, disk_trouble="failed")))


def test_status_warns_of_the_managers_host_unless_another_one_has_a_standby() -> None:
    host = {"name": "x", "lost_shards": 0, "lost_keys": 0, "short_shards": 1, "short_keys": 9}

    def warns(*standbys: str, **fields: Any) -> bool:
        fields["standbys"] = [{"endpoint": endpoint, "version": "1"} for endpoint in standbys]
        return "NO STANDBY" in status_text(status(*TWO, stakes={"hosts": [host, host], "zones": []}, **fields))

    assert warns()
    assert warns(leader="tcp://x:1")
    assert warns("tcp://x:2", leader="tcp://x:1")
    assert not warns("tcp://x:2", "tcp://y:1", leader="tcp://x:1")


def test_status_reports_only_a_large_difference_from_the_date() -> None:
    assert not any(remarks(status(*TWO, time_offset_s=offset_s)) for offset_s in (None, 0, 30, -30))
    for offset_s in (-7200, 31):
        (line,) = remarks(status(*TWO, time_offset_s=offset_s))
        check_wording(line)


def test_impact_of_a_failure_is_not_estimated_while_the_map_does_not_show_where_the_keys_are() -> None:
    host = {"name": "x", "lost_shards": 1, "lost_keys": 9, "short_shards": 0, "short_keys": 0}
    found = status(*TWO, stakes={"hosts": [host, host], "zones": []})
    assert "worst case" in status_text(found)
    for change in (LOST, {"recovery": "RECOVERY"}, {"starting_shards": 1}):
        assert "worst case" not in status_text(found | change)


def test_status_names_the_weaker_options() -> None:
    assert "weaker" not in status_text(status(*TWO))
    assert "--ack primary, no secret" in status_text(status(*TWO, weaker=["ack", "no_secret"]))


def test_users_may_be_stale_until_nodes_have_joined() -> None:
    found = status(*TWO, users={"count": 1, "shared_secrets": True})
    assert "STALE" not in status_text(found)
    for change in ({"recovery": "RECOVERY"}, {"nodes": [node("server1", 8, 8, state="dead")]}):
        assert "STALE" in status_text(found | change)


def test_long_map_version_is_abbreviated_except_in_json() -> None:
    shard_map = ShardMap(1, 260542222012906, {}, ())
    assert map_text(shard_map) == "map version …012906, 0 shards"
    assert map_json(shard_map)["map_version"] == 260542222012906
    assert headline(status(map_version=260542222012907)).endswith("map version …012907, zkv 0.8.0")
    assert headline(status(map_version=999_999)).endswith("map version 999999, zkv 0.8.0")


def test_status_names_the_command_that_uses_empty_nodes() -> None:
    nodes = node("server1", 1, 0), node("server2", 0, 0), node("server3", 0, 0)
    (line,) = remarks(status(*nodes, shards=1, replicas=1))
    assert line.startswith("server2, server3 ")
    assert "`zkv start --shards 1024`" in line
    assert not remarks(status(*nodes, shards=16, replicas=1))  # the scheduler is about to fill them


def test_status_explains_a_rising_number_of_replicas() -> None:
    text = status_text(status(*TWO, health="healing", short_shards=6, is_adding_replicas=True))
    assert "being raised to 2" in text
    assert "under-replicated" not in text
    assert "repairs" not in text


def test_status_lists_running_and_missing_standbys() -> None:
    elected = status(*TWO, leader="tcp://x:1", standbys=[{"endpoint": "tcp://y:1", "version": "0.8.0"}])
    assert remarks(elected)[1:] == ["standby manager: tcp://y:1"]
    assert remarks(elected | {"standbys": []})[1:] == ["standby manager: none"]
    *_, missing, step = remarks(elected | {"missing_standbys": ["tcp://z:1"]})
    assert "tcp://z:1 is MISSING" in missing
    assert step.startswith("what to do")
