"""Compute the numbers and tables of the report from results/.

Each function in `EXPERIMENTS` receives the records of the experiment that it is named after. Its value "x" fills the
placeholder `${experiment_x}`. Tables have one row or column for each configuration that was measured.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from typing import Any, Final

from experiments import benchmarks_page
from experiments.shared.ordering import SIGNIFICANCE, differ, speedups, wins
from experiments.shared.percentiles import publishable

Records = Sequence[dict[str, Any]]
Values = dict[str, str]

SELECTION_POLICIES: Final = {
    "random": "random",
    "capacity": "weighted by capacity",
    "sticky": "sticky",
    "zkv": "zkv",
    "zkv_hedged": "zkv, hedged",
}
RETRY_POLICIES: Final = {"at_once": "immediate", "pauses": "backoff", "budget": "backoff and budget"}
RETRY_VARIANTS: Final = {
    "in_order": "arrival order",
    "new_first": "retries last",
    "late_counts": "arrival order, late replies accepted",
    "both": "retries last, late replies accepted",
}
THROUGHPUT_CLIENTS: Final = {"single": "single calls", "batched": "batches"}
EXPIRY_METHODS: Final = {"wheel": "timing wheel", "scan": "full scan"}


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
    lines = [f"| {' | '.join(row)} |" for row in (header, *rows)]
    return "\n".join([lines[0], "|---" * len(header) + "|", *lines[1:]])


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
        **{f"groups_{count}": str(lines["batched", count]["groups"]) for count in (3, 5)},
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
    """Return the costs of both methods at the largest number of keys."""
    rows = records[-1]["rows"]
    keys = max(row["keys"] for row in rows)
    chosen = sorted((row for row in rows if row["keys"] == keys), key=lambda row: row["writes_per_s"])
    return {
        "keys": counted(keys, "key"),
        "table": table(
            ["writes per second", "method", "longest pause", "CPU time per second", "most expired keys in memory"],
            (
                [
                    number(row["writes_per_s"]),
                    EXPIRY_METHODS[row["way"]],
                    number(row["longest_ms"], "ms"),
                    number(row["busy_ms_per_s"], "ms"),
                    f"{row['most_overdue']:,}",
                ]
                for row in chosen
            ),
        ),
    }


def balancing(records: Records) -> Values:
    """Return the mean latency of each selection policy."""
    medians = records[-1]["medians"]
    states = list(medians["zkv"])
    return {
        "table": table(
            ["mean latency", *("all healthy" if state == "healthy" else f"one {state}" for state in states)],
            (
                [label, *(number(medians[policy][state]["mean_ms"], "ms") for state in states)]
                for policy, label in SELECTION_POLICIES.items()
            ),
        )
    }


def retries(records: Records) -> Values:
    """Return the outcome of each retry policy."""
    line = records[-1]

    def row(policy: str, variant: str) -> list[str]:
        found = line["found"][policy][variant]
        return [
            RETRY_POLICIES[policy],
            RETRY_VARIANTS[variant],
            percent(found["answered_part"]),
            number(found["tries_per_request"]),
            "no recovery" if found["recovered_s"] is None else number(found["recovered_s"], "s"),
        ]

    shown = [(policy, "in_order") for policy in RETRY_POLICIES]
    shown += [("budget", "late_counts"), ("at_once", "new_first"), ("budget", "both")]
    return {
        "load": percent(line["load"]),
        "stall": duration(line["still_s"]),
        "wasted": percent(line["found"]["at_once"]["in_order"]["wasted_part"]),
        "table": table(
            ["retries", "queueing", "requests answered", "attempts per request", "recovery time"],
            (row(*cells) for cells in shown),
        ),
    }


def memory(records: Records) -> Values:
    """Return the hit rates of the first eviction workload."""
    row = records[-1]["rows"][0]
    hits = {policy: f"{100 * row[policy]:.1f} %" for policy in ("zkv", "exact_lru", "random")}
    return hits | {"limit": percent(row["part"])}


def striping(records: Records) -> Values:
    """Return the medians for each scatter width."""
    line = records[-1]
    rows = line["rows"]
    widths = sorted({row["width"] for row in rows})

    def medians(field: str) -> list[float]:
        return [statistics.median(row[field] for row in rows if row["width"] == width) for width in widths]

    return {
        "nodes": counted(line["nodes"], "node"),
        "keys": counted(line["keys"], "key"),
        "table": table(
            ["scatter width", *map(str, widths)],
            [
                ["time to restore all replicas", *(number(duration_s, "s") for duration_s in medians("healed_s"))],
                [
                    "mean latency before the crash",
                    *(number(latency_ms, "ms") for latency_ms in medians("mean_before_ms")),
                ],
                [
                    "mean latency during recovery",
                    *(number(latency_ms, "ms") for latency_ms in medians("mean_during_ms")),
                ],
                [
                    f"pairs of nodes (of {rows[0]['pairs']}) whose simultaneous loss loses data",
                    *(f"{pairs:.0f}" for pairs in medians("fatal_pairs")),
                ],
                ["keys lost with such a pair", *map(percent, medians("lost_part"))],
            ],
        ),
    }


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


def relative_latency(line: dict[str, Any], mode: str, percentile: str) -> float:
    """Return a percentile of the puts in an acknowledgement mode, divided by that of the default mode."""
    latencies = publishable(line["latency"], line["seconds"], "acknowledgement")
    return latencies[mode][percentile] / latencies["all"][percentile]


def acknowledgement(records: Records) -> Values:
    """Return the latency and the lost writes of both modes."""
    line = records[-1]

    def lost(trials: Records) -> str:
        return f"{sum(trial['lost'] for trial in trials):,} of {sum(trial['acknowledged'] for trial in trials):,}"

    modes = ("all", "primary")
    return {
        "trials": counted(line["deaths"], "trial"),
        "duration": duration(line["seconds"]),
        "cut": f"{line['cut_ms']:g} ms",
        "lost": lost(line["killed"]["all"] + line["cut_off"]["all"]),
        "table": table(
            ["", *(f'`ack="{mode}"`' for mode in modes)],
            [
                ["median latency of a put", *(percent(relative_latency(line, mode, "p50_ms")) for mode in modes)],
                ["p99 latency of a put", *(percent(relative_latency(line, mode, "p99_ms")) for mode in modes)],
                ["acknowledged writes lost: crash", *(lost(line["killed"][mode]) for mode in modes)],
                ["acknowledged writes lost: partition, then crash", *(lost(line["cut_off"][mode]) for mode in modes)],
            ],
        ),
    }


def elasticity(records: Records) -> Values:
    """Return the steps of the last trial, which is also the one in the figure."""
    quiet, join, drain, total = records[-1]["rows"]
    return {
        "keys": counted(records[-1]["keys"], "key"),
        "join": number(join["took_s"], "s"),
        "drain": number(drain["took_s"], "s"),
        "mean_before": number(quiet["mean_ms"], "ms"),
        "mean_join": number(join["mean_ms"], "ms"),
        "mean_drain": number(drain["mean_ms"], "ms"),
        "sent": f"{join['sent']:,}",
        "minimum": f"{join['least']:,}",
        "errors": counted(total["errors"], "failed call"),
        "lost": counted(total["lost"], "lost write"),
    }


def stress(records: Records) -> Values:
    """Return a table with one column for each run of the stress tester."""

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
            "median latency": number(kinds["all"]["p50_ms"], "ms"),
            "p99 latency": number(kinds["all"]["p99_ms"], "ms"),
        }

    columns = [column(line) for line in records]
    head = ["", *("with `--churn`" if line["churn"] else "without edits" for line in records)]
    return {"table": table(head, ([name, *(column[name] for column in columns)] for name in columns[0]))}


def campaign(records: Records) -> Values:
    """Return the summary of the chaos test."""
    line = records[-1]
    nouns = {
        "operations": "operation",
        "faults": "fault",
        "lost": "lost write",
        "stale": "stale read",
        "doubled": "duplicated write",
        "other": "other violation",
        "unknown": "write",
    }
    return {field: counted(line[field], noun) for field, noun in nouns.items()} | {
        "duration": duration(line["seconds"]),
        "cached_reads": _cached_reads_paragraph(line["cached_reads"]) if "cached_reads" in line else "",
        "bank": _bank_paragraph(line["bank"]) if "bank" in line else "",
        "warehouse": _warehouse_paragraph(line["warehouse"]) if "warehouse" in line else "",
        "gateways": _gateways_paragraph(line["gateways"]) if "gateways" in line else "",
    }


def _cached_reads_paragraph(cached: dict[str, Any]) -> str:
    return (
        f"\n\nThe operations include {counted(cached['hits'], 'read')} that two clients answered from their caches.\n"
        "Meanwhile the keys were written, alone and in transactions, and some of them expired. These clients were\n"
        f"paused {counted(cached['clients_paused'], 'time')} during their reads."
    )


def _bank_paragraph(bank: dict[str, Any]) -> str:
    return (
        "\n\nIn the same run, other clients transferred money between accounts and audited the total.\n"
        f"They committed {counted(bank['transactions'], 'transaction')}, including "
        f"{counted(bank['audits'], 'audit')}, and met {counted(bank['conflicts'], 'conflict')}.\n"
        f"These clients were killed {counted(bank['clients_killed'], 'time')} and paused "
        f"{counted(bank['clients_paused'], 'time')}. The checks found {counted(bank['wrong_totals'], 'wrong total')},\n"
        f"{counted(bank['cycles'], 'dependency cycle')} and {counted(bank['locks_left'], 'lock')} left behind."
    )


def _warehouse_paragraph(warehouse: dict[str, Any]) -> str:
    operations = sum(counts["alone"] + counts["in_transactions"] for counts in warehouse["types"].values())
    wrong, undecided = warehouse["item_violations"] + warehouse["job_violations"], warehouse["undecided"]
    return (
        f"\n\nA third group of clients ran {counted(operations, 'operation')} on ranges, collections and a work\n"
        f"queue, alone and in {counted(warehouse['transactions'], 'transaction')}, and completed\n"
        f"{counted(warehouse['jobs']['completed'], 'job')}. They were killed "
        f"{counted(warehouse['clients_killed'], 'time')}, and an exception from a timer signal interrupted\n"
        f"{counted(warehouse['timer_exceptions'], 'transaction')}. The checks found {counted(wrong, 'wrong result')}."
        + (
            f"\nThey could not decide the order of the calls in {counted(undecided, 'group')} of keys."
            if undecided
            else ""
        )
    )


def _gateways_paragraph(gateways: dict[str, Any]) -> str:
    transactions = gateways["transfers"] + gateways["audits"] + gateways["list_transactions"]
    calls, undecided = gateways["container_calls"] + gateways["backlog_calls"], gateways["undecided"]
    return (
        f"\n\nRedis clients used the same cluster through two gateways{' with TLS' * gateways['tls']}. They completed\n"
        f"{counted(gateways['single_commands'], 'command')} on strings, {counted(transactions, 'transaction')} and "
        f"{counted(calls, 'call')} on lists and sorted sets.\n"
        f"A gateway was killed {counted(gateways['gateways_killed'], 'time')}. "
        f"The checks found {counted(gateways['wrong_results'], 'wrong result')}."
        + f"\nThey could not decide the order of the calls on {counted(undecided, 'key')}."
        * bool(undecided)
    )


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
        campaign,
    )
}
PARTS: Final = {"failover": "timeline", "memory": "eviction"}
"""The part that the report uses, for experiments that have several."""
