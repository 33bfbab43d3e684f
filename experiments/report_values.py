"""Compute the numbers and tables of the report from results/.

Each function in `EXPERIMENTS` receives the records of the experiment that it is named after. Its value "x" fills the
placeholder `${experiment_x}`. Tables have one row or column for each configuration that was measured.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from typing import Any, Final

from experiments import benchmarks_page
from experiments.shared.ordering import SIGNIFICANCE, differ, speedups, wins
from experiments.shared.percentiles import publishable
from zkv.client.options import DEFAULT_TIMEOUT_S
from zkv.core.client.timeouts import ATTEMPT_MS
from zkv.core.manager.admin.scaling_advice import BUSY_PERMILLE, IDLE_PERMILLE
from zkv.core.node.memory import expiration
from zkv.core.node.storage import timing_wheel
from zkv.core.settings import ClusterSettings

Records = Sequence[dict[str, Any]]
Values = dict[str, str]

THROUGHPUT_CLIENTS: Final = {"single": "single calls", "batched": "batches"}
LISTED_SEEDS: Final = 5
"""The most failed seeds that the report names for one record."""


def number(value: float, unit: str = "") -> str:
    """Format a number with two significant digits, or with all digits before the point: 0.43, 3.1, 27, 5,812."""
    form = ",.0f" if value >= 9.95 or not value else ".1f" if value >= 0.995 else ".2g"
    return f"{value:{form}} {unit}".rstrip()


def counted(count: int, noun: str) -> str:
    """Format a count with its noun: "1 trial", "2 trials"."""
    return f"{count:,} {noun}{'s' * (count != 1)}"


def percent(fraction: float) -> str:
    """Format a fraction as a whole percentage."""
    return f"{100 * fraction:.0f} %"


def duration(seconds: float) -> str:
    """Format a duration in seconds or minutes, or in hours if it is at least two hours."""
    if seconds >= 7200:
        return number(seconds / 3600, "hours")
    return counted(round(seconds / 60), "minute") if seconds >= 60 else counted(round(seconds), "second")


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a Markdown table."""
    return "\n".join([table_row(header), "|---" * len(header) + "|", *map(table_row, rows)])


def table_row(cells: Sequence[str]) -> str:
    """Format one row of a Markdown table."""
    return f"| {' | '.join(cells)} |"


def defaults() -> Values:
    """Return the default timers and thresholds, which fill the placeholders `${default_x}`."""
    settings = ClusterSettings()
    return {
        "heartbeat": number(settings.heartbeat_ms, "ms"),
        "suspect": number(settings.suspect_ms, "ms"),
        "dead": number(settings.dead_ms, "ms"),
        "attempt": number(ATTEMPT_MS, "ms"),
        "call": duration(DEFAULT_TIMEOUT_S),
        "slot": f"{2 ** timing_wheel.BITS[0]} ms",
        "reclaim": number(expiration.INTERVAL_MS, "ms"),
        "busy": percent(BUSY_PERMILLE / 1000),
        "idle": percent(IDLE_PERMILLE / 1000),
    }


def throughput(records: Records) -> Values:
    """Return the conditions of the chart, the costs of an operation, and how well the bars can be told apart."""
    lines = {(line["client"], line["replicas"]): line for line in records}
    single, batched = lines["single", 3], lines["batched", 3]
    counts = sorted({replicas for _, replicas in lines})
    series = {name: [lines[client, count] for count in counts] for client, name in THROUGHPUT_CLIENTS.items()}
    cores = batched["machine"]["cpus"]
    return {
        "operations": counted(batched["operations"], "operation"),
        "nodes": counted(batched["nodes"], "node"),
        "replicas": f"{', '.join(map(str, counts[:-1]))} and {counts[-1]}",
        "cores": counted(cores, "core"),
        "value": counted(batched["value_bytes"], "byte"),
        "batch": counted(batched["call_keys"], "key"),
        "single_slice": counted(2 * single["slice_keys"], "operation"),
        "runs": counted(batched["runs"], "run"),
        "waiting": percent(max(line["cpu_us"]["waiting"] * line["per_s"] for line in records) / 1e6 / cores),
        "gain": number(batched["per_s"] / single["per_s"]),
        "costs": _throughput_costs(series),
        **{f"streams_{count}": str(lines["batched", count]["groups"] * (count - 1)) for count in (3, 5)},
        **_throughput_comparisons(series),
    }


def _throughput_costs(series: dict[str, list[dict[str, Any]]]) -> str:
    head = ["calls", "replicas", "operations per second", "time spent in puts"]
    head += ["client's CPU time per operation", "nodes' CPU time per operation", "busy cores"]
    rows = []
    for name, lines in series.items():
        for line in lines:
            client_us, nodes_us = line["cpu_us"]["client"], line["cpu_us"]["nodes"]
            busy_cores = (client_us + nodes_us) * line["per_s"] / 1e6
            row = [name, str(line["replicas"]), benchmarks_page.number(line["per_s"]), percent(line["put_part"])]
            rows.append([*row, number(client_us, "µs"), number(nodes_us, "µs"), f"{busy_cores:.1f}"])
    return table(head, rows)


def _throughput_comparisons(series: dict[str, list[dict[str, Any]]]) -> Values:
    rows, undecided = [], []
    for name, lines in series.items():
        for fewer, more in pairwise(lines):
            pair = f"{fewer['replicas']} and {more['replicas']}"
            fewer_s, more_s = fewer["slices_s"], more["slices_s"]
            parts = speedups(fewer_s, more_s)
            ratio = f"{sum(more_s) / sum(fewer_s):.2f} ({min(parts):.2f} to {max(parts):.2f})"
            rows.append([name, pair, ratio, f"{wins(fewer_s, more_s)} of {len(fewer_s)}"])
            if not differ(fewer_s, more_s):
                undecided.append(f"With {name}, {pair} replicas cannot be told apart.")
    head = ["calls", "replicas", "ratio of the rates (range)", "slices in which fewer replicas are faster"]
    return {
        "comparisons": table(head, rows),
        "order": " ".join(undecided) or f"Every difference is significant in a sign test (p ≤ {SIGNIFICANCE}).",
    }


def balance(records: Records) -> Values:
    """Return the key count of the fullest node relative to the mean."""
    line = records[-1]
    return {
        "keys": counted(line["keys"], "key"),
        "nodes": counted(line["nodes"], "node"),
        "fullest": f"{100 * (max(kind['max_to_mean'] for kind in line['kinds'].values()) - 1):.1f} %",
    }


def failover(records: Records) -> Values:
    """Return the size of the timeline's load, and its errors."""
    line = records[-1]
    return {"rate": number(line["settings"]["per_s"]), "errors": number(sum(line["bins"]["errors"]))}


def latency(records: Records) -> Values:
    """Return the rate that saturates the cluster, and the length of a run."""
    line = publishable(records[-1], records[-1]["seconds"], "latency")
    return {"saturated": number(line["full_per_s"]), "duration": duration(line["seconds"])}


def cleanup(records: Records) -> Values:
    """Return the number of keys in the chart."""
    return {"keys": counted(max(row["keys"] for row in records[-1]["rows"]), "key")}


def balancing(records: Records) -> Values:
    """Return the mean reads beside a slow node, and the longest reads beside a busy one."""
    medians = records[-1]["medians"]
    return {
        "zkv": number(medians["zkv"]["slow"]["mean_ms"], "ms"),
        "random": number(medians["random"]["slow"]["mean_ms"], "ms"),
        "hedged": number(medians["zkv_hedged"]["busy"]["longest_ms"], "ms"),
        "unhedged": number(medians["zkv"]["busy"]["longest_ms"], "ms"),
    }


def retries(records: Records) -> Values:
    """Return the outcome of immediate retries and of zkv's policy."""
    line = records[-1]
    immediate = line["found"]["at_once"]["in_order"]
    own = line["found"]["budget"]["late_counts"]
    return {
        "load": percent(line["load"]),
        "stall": duration(line["still_s"]),
        "wasted": percent(immediate["wasted_part"]),
        "answered_immediate": percent(immediate["answered_part"]),
        "answered_zkv": percent(own["answered_part"]),
        "recovered": duration(own["recovered_s"]),
        "last_zkv": number(own["last_p50_ms"], "ms"),
        "last_immediate": number(line["found"]["at_once"]["late_counts"]["last_p50_ms"], "ms"),
    }


def memory(records: Records) -> Values:
    """Return the hit rates of the first eviction workload."""
    row = records[-1]["rows"][0]
    return {policy: f"{100 * row[policy]:.1f} %" for policy in ("zkv", "exact_lru", "random")}


def striping(records: Records) -> Values:
    """Return the size of the cluster."""
    line = records[-1]
    return {"nodes": counted(line["nodes"], "node"), "keys": counted(line["keys"], "key")}


def respawn(records: Records) -> Values:
    """Return the trials in which the second crash interrupted a backfill. Each record is one trial."""
    trials = [trial for trial in records if trial["interrupted_shards"]]
    others = [trial for trial in records if not trial["interrupted_shards"]]

    def span(field: str, group: Records, form: Callable[[Any], str]) -> str:
        lowest, highest = (form(pick(trial[field] for trial in group)) for pick in (min, max))
        return lowest if lowest == highest else f"{lowest} to {highest}"

    def lost(group: Records) -> int:
        return sum(trial["lost"] + trial["missing"] for trial in group)

    def row(role: str) -> list[str]:
        group = [trial for trial in trials if trial["role"] == role]
        return [
            role,
            str(len(group)),
            span("interrupted_shards", group, str),
            f"{span('healed_s', group, number)} s",
            str(sum(trial["errors"] for trial in group)),
            f"{lost(group):,} of {sum(trial['keys'] + trial['acknowledged'] for trial in group):,}",
        ]

    head = ["second node", "trials", "backfills interrupted", "recovery time", "failed calls", "writes lost"]
    return {
        "keys": counted(records[-1]["keys"], "key"),
        "delay": f"{span('second_crash_s', trials, number)} s",
        "table": table(head, map(row, ("source", "learner"))),
        "whole": f"{sum(trial['whole'] for trial in trials)} of {counted(len(trials), 'trial')}",
        "others": (
            f"\nThe table omits {counted(len(others), 'trial')} in which the second crash interrupted no backfill, "
            f"with {counted(lost(others), 'lost write')}."
            if others
            else ""
        ),
    }


def acknowledgement(records: Records) -> Values:
    """Return the length of a run, and the lost writes of both modes."""
    line = publishable(records[-1], records[-1]["seconds"], "acknowledgement")

    def lost(trials: Records) -> str:
        return f"{sum(trial['lost'] for trial in trials):,} of {sum(trial['acknowledged'] for trial in trials):,}"

    return {
        "duration": duration(line["seconds"]),
        "lost_all": lost(line["killed"]["all"] + line["cut_off"]["all"]),
        "lost_killed": lost(line["killed"]["primary"]),
        "lost_cut_off": lost(line["cut_off"]["primary"]),
    }


def elasticity(records: Records) -> Values:
    """Return the outcome of the last trial, which is also the one in the figure."""
    _, join, _, total = records[-1]["rows"]
    return {
        "sent": f"{join['sent']:,}",
        "minimum": f"{join['least']:,}",
        "errors": counted(total["errors"], "failed call"),
        "lost": counted(total["lost"], "lost write"),
    }


def stress(records: Records) -> Values:
    """Return a table with one column for each run of the stress tester, and the outcome of the run with --withhold."""

    def column(line: dict[str, Any]) -> dict[str, str]:
        settings, churn = line["settings"], line["churn"]
        kinds = publishable(line["kinds"], settings["duration_s"], "stress")
        followed_ms = churn["followed_ms"] if churn else []
        sent, succeeded = sum(line["requests"].values()), kinds["all"]["count"]
        return {
            "nodes, replicas": f"{line['nodes']}, {line['replicas'] or 'as in the placement file'}",
            "duration": duration(settings["duration_s"]),
            "gets per second, sets per second": f"{settings['get_qps']:g}, {settings['set_qps']:g}",
            "keys": f"{settings['num_keys']:,}",
            "TTL": f"{settings['ttl_s']:g} s",
            "edits of the shard map that were applied": str(len(followed_ms)),
            "longest time to apply an edit": number(max(followed_ms), "ms") if followed_ms else "",
            "requests that succeeded": f"{succeeded:,} of {sent:,}",
            "correct gets": f"{line['correct']:,}",
            "ambiguous gets": f"{kinds['get']['count'] - line['determined']:,}",
            "wrong gets": f"{line['wrong']:,}",
            "gets that returned a value": f"{line['gets_with_value']:,}",
            "median latency of a success": number(kinds["all"]["p50_ms"], "ms"),
            "p99 latency of a success": number(kinds["all"]["p99_ms"], "ms"),
        }

    columns = [column(line) for line in records]
    rows = ([name, *(column[name] for column in columns)] for name in columns[0])
    values = {"table": table(["", *map(edits_of, records)], rows)}
    for line in records:
        if line["withholding"]:
            values |= _withholding(line)
    return values


def edits_of(line: dict[str, Any]) -> str:
    """Return how a run of the stress tester edited the shard map."""
    if line["withholding"]:
        return "all nodes of a shard removed"
    return "one node removed" if line["churn"] else "no edits"


def _withholding(line: dict[str, Any]) -> Values:
    found = line["withholding"]
    errors = line["kinds"]["all"]["errors"]
    shards = sorted({removal["shards"] for removal in found["removals"]})
    return {
        "removals": counted(len(found["removals"]), "time"),
        "withheld": f"{' or '.join(map(str, shards))} of the {found['shards']} shards",
        "errors": benchmarks_page.joined([f"`{name}`" for name in errors]),
        "longest_failure": number(found["longest_failure_ms"], "ms"),
        "longest_get": number(line["kinds"]["get"]["max_ms"] / 1000, "s"),
        "longest_put": number(line["kinds"]["put"]["max_ms"] / 1000, "s"),
        "kept": counted(found["kept"], "get"),
    }


def prove(records: Records) -> Values:
    """Return a row for each record of the simulator, and the seeds that have failed."""
    rows = []
    for line in sorted(records, key=lambda line: bool(line["only_transactions"])):
        name = "simulator, with transactions in every run" if line["only_transactions"] else "simulator"
        counts = (line["operations"], sum(line["faults"].values()), line["violations"])
        rows.append(_test_row(name, line["commit"], line["seeds"], 3600 * line["simulated_hours"], counts))
    failures = [_failed_seeds(line) for line in records if line["violations"]]
    return {"rows": "\n".join(rows), "outcome": "\n".join(failures) or "None of these seeds led to a violation."}


def _failed_seeds(line: dict[str, Any]) -> str:
    seeds = line["failed_seeds"]
    listed = ", ".join(map(str, seeds[:LISTED_SEEDS]))
    if len(seeds) > LISTED_SEEDS:
        listed += f" and {len(seeds) - LISTED_SEEDS:,} more"
    return f"At commit {line['commit']}, the simulator found a violation with {counted(len(seeds), 'seed')}: {listed}."


def campaign(records: Records) -> Values:
    """Return a row for each run of the chaos test. The violations are those of all its workloads."""
    undecided = sum(line[part]["undecided"] for line in records for part in ("warehouse", "gateways") if part in line)
    caveat = f"\nThe checks could not decide the order of the calls in {counted(undecided, 'group')} of keys."
    rows = []
    for line in records:
        counts = (line["operations"], line["faults"], len(line["violations"]))
        rows.append(_test_row("chaos test", line["commit"], 1, line["seconds"], counts))
    return {
        "rows": "\n".join(rows),
        "unknown": counted(sum(line["unknown"] for line in records), "write"),
        "errors": counted(sum(sum(line["errors"].values()) for line in records), "error"),
        "unavailable": f"{sum(_unavailable(line['errors']) for line in records):,}",
        "undecided": caveat if undecided else "",
    }


def _unavailable(errors: dict[str, int]) -> int:
    return sum(count for error, count in errors.items() if error.startswith("ShardUnavailable"))


def _test_row(name: str, commit: str, runs: int, seconds: float, counts: Iterable[int]) -> str:
    return table_row([name, commit, f"{runs:,}", duration(seconds), *(f"{count:,}" for count in counts)])


EXPERIMENTS: Final[dict[str, Callable[[Records], Values]]] = {
    function.__name__: function
    for function in (
        failover,
        throughput,
        balance,
        latency,
        cleanup,
        balancing,
        retries,
        memory,
        striping,
        respawn,
        acknowledgement,
        elasticity,
        stress,
        prove,
        campaign,
    )
}
PARTS: Final = {"failover": "timeline", "memory": "eviction"}
"""The part that the report uses, for experiments that have several."""
