"""Write docs/benchmarks.md and the README's headline figures from results/. No experiment is run.

The text of the page is in benchmarks_page.txt, where `$name` stands for the value of the function of that name below.
"""

from __future__ import annotations

import re
import statistics
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from statistics import median
from string import Template
from textwrap import fill
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).parents[1]))  # import from this repository, not from an installed zkv
from experiments.shared.ordering import verdict
from experiments.shared.record import ROOT, recorded

TEMPLATE: Final = Path(__file__).with_suffix(".txt")
PAGE: Final = ROOT / "docs" / "benchmarks.md"
README: Final = ROOT / "README.md"
HEADLINE: Final = re.compile(r"(?<=<!-- headline figures -->\n).*?(?=<!-- end of headline figures -->)", re.DOTALL)
USED: Final = (
    "compare",
    "deployed",
    "users",
    "transactions",
    "contention",
    "collections",
    "waiting",
    "celery",
    "gateway",
    "throughput",
    "durability",
    "latency",
    "failover",
    "recovery",
    "memory",
    "full_cache",
    "large_shard",
    "top",
    "idle",
    "scale",
)
CALLS: Final = {"async get": "`get` with asyncio", "mput": "`mput` of 8,192 keys", "mget": "`mget` of 8,192 keys"}
FAULTS: Final = {
    "SIGKILL of a primary": "crash (SIGKILL)",
    "SIGSTOP of a primary": "no response (SIGSTOP)",
    "partition of a primary": "network partition",
}
DEPLOYMENTS: Final = {"memory": "memory", "secret": "secret", "wal": "WAL", "wal+secret": "WAL and secret"}
SPEEDS: Final = {
    "get": "`get` / GET",
    "put": "`put` / SET",
    "hash-get": "hash `get` / HGET",
    "sorted-incr": "sorted set `incr` / ZINCRBY",
    "coroutines": "256 coroutines / redis.asyncio",
    "put-replicated": "`put` / SET with `WAIT 2`",
    "put-secret": "`put` / the same without a secret",
    "batches-16": "batches of 16-byte values / MSET and MGET",
    "batches-100": "batches of 100-byte values / MSET and MGET",
    "coroutines-replicated": "256 coroutines / batches of 256",
}
"""The rows of speed/deployed.py that are shown as a ratio of rates."""
COSTS: Final = {"job": "a job (put, take, done)", "transfer": "a transfer between two shards"}
"""Its rows that are shown as a ratio of times."""
HEADLINE_ROWS: Final = {
    "get": "single gets, one node",
    "put": "single puts, one node",
    "put-replicated": "single puts, three replicas (Redis: `WAIT 2`)",
    "coroutines": "256 coroutines, one node (Redis: redis.asyncio)",
}

Line = dict[str, Any]


def number(value: float) -> str:
    """Format a measurement with three significant digits, or with two if it is less than 100."""
    rounded = float(f"{value:.{3 if value >= 100 else 2}g}")
    return f"{rounded:,.0f}" if rounded >= 10 else f"{rounded:.1f}" if rounded >= 1 else f"{rounded:.2f}"


def with_range(values: Sequence[float]) -> str:
    """Format the median of measurements, followed by the lowest and the highest."""
    return f"{number(median(values))} ({number(min(values))}–{number(max(values))})"


def table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Return a Markdown table in which all columns but the first are aligned to the right."""
    lines = [f"|{'|'.join(map(str, row))}|" for row in (head, *rows)]
    return "\n".join([lines[0], "|-|" + "-:|" * (len(head) - 1), *lines[1:]])


def lines_of(experiment: str, **where: object) -> list[Line]:
    """Return the recorded lines of an experiment that have these values."""
    return [line for line in recorded(experiment) if all(line.get(name) == value for name, value in where.items())]


def call_of(line: Line) -> str:
    """Return the name of the call that a line of the comparison measured."""
    return CALLS.get(line["call"], f"`{line['call']}`")


def environment() -> str:
    lines = [line for name in USED for line in recorded(name) if not line.get("quick")]
    machine = lines[0]["machine"]
    versions = lines[0]["versions"] | lines[0].get("other_versions", {})
    return "\n".join(
        [
            f"- Machine: {machine['cpus']} cores ({machine.get('processor', machine['architecture'])}), "
            f"{machine.get('memory_gib', '?')} GiB of memory, {machine['system']}.",
            f"- Software: {', '.join(f'{name} {version}' for name, version in versions.items())}.",
            f"- Measured on {max(line['when'] for line in lines)[:10]}, at commit "
            f"{', '.join(sorted({line['commit'] for line in lines}))}.",
        ]
    )


def comparison() -> str:
    rows = []
    for line in recorded("compare"):
        ours = line["medians"]["zkv"]
        own = [call_of(line), line["nodes"], line["replicas"], line["durability"], number(ours)]
        peers = [(side, rate) for side, rate in line["medians"].items() if side != "zkv"]
        for columns in [(side, number(rate), f"{ours / rate:.2f}") for side, rate in peers] or [("", "", "")]:
            rows.append([*own, *columns])
            own = [""] * len(own)
    return table(["call", "nodes", "replicas", "durability", "zkv, keys/s", "peer", "peer, keys/s", "zkv / peer"], rows)


def deployed() -> str:
    def rows(names: dict[str, str], ratio: Callable[[float, float], str]) -> Iterator[list[object]]:
        for row, name in names.items():
            if lines := {line["deployment"]: line for line in lines_of("deployed", row=row)}:
                first = next(iter(lines.values()))
                cells = (ratio(*lines[key]["medians"].values()) if key in lines else "" for key in DEPLOYMENTS)
                yield [name, first["nodes"], first["replicas"], *cells]

    head = ["nodes", "replicas", *DEPLOYMENTS.values()]
    speeds = table(["rate / rate of the reference", *head], rows(SPEEDS, lambda ours, theirs: number(ours / theirs)))
    costs = table(["time, in puts", *head], rows(COSTS, lambda ours, theirs: number(theirs / ours)))
    return f"{speeds}\n\n{costs}"


def users() -> str:
    line = recorded("users")[-1]
    calls, connect_ms = line["median_us"], line["connect_ms"]
    ratios = [f"{us['user'] / us['shared']:.3f}" for us in calls.values()]
    return (
        f"{table(['', *calls], [['time, user / shared', *ratios]])}\n\n"
        f"A new client reaches all nodes in {number(connect_ms['one'])} ms if the cluster has one user, and in "
        f"{number(connect_ms['many'])} ms if it has {line['users']:,}."
    )


def transactions() -> str:
    rows = []
    for line in lines_of("transactions", part="cost"):
        us = line["median_us"]
        own = (number(us[name]) for name in ("get", "put", "one shard", "two shards"))
        rows.append(["zkv", line["durability"], *own])
        if "etcd put" in us:
            put, transfer = us["etcd put"], us["etcd transfer"]
            rows.append(["etcd", "disk", "", number(put), number(transfer), ""])
    head = ["", "durability", "get, µs", "put, µs", "transfer in one shard, µs", "in two shards, µs"]
    (calls,), (audit,), (ranges,) = (lines_of("transactions", part=part) for part in ("calls", "audit", "range"))
    few, many = calls["calls"]
    together_us, apart_us = (list(map(number, calls[side])) for side in ("one_hash_us", "many_hashes_us"))
    (small, large), us = ranges["keys"], ranges["median_us"]
    return (
        f"{table(head, rows)}\n\n"
        f"On a single node, each `incr` of a transaction that makes {few:,} on one hash takes {together_us[0]} µs, and "
        f"{together_us[1]} µs if it makes\n{many:,}. With a hash for each call, the times are {apart_us[0]} and "
        f"{apart_us[1]} µs.\n\n"
        f"While 8 processes transfer between 100 accounts, an audit of all of them takes {number(audit['median_ms'])} "
        f"ms\n(the longest of {audit['audits']}: {number(audit['max_ms'])} ms).\n\n"
        f"A range of 20 entries takes {number(us['small'])} µs in a partition of {small:,} keys, and "
        f"{number(us['large'])} µs in one of {large:,}.\nAfter a crash of the large partition's primary, the next "
        f"range returns after {number(ranges['takeover_ms'])} ms."
    )


def contention() -> str:
    lines = lines_of("contention", part="callers")
    counts = sorted({count for line in lines for count in line["sides"]["zkv"]}, key=int)

    def cell(figures: Line, alone: Line) -> str:
        failed = sum(figures["failures"].values())
        return f"{figures['per_s'] / alone['per_s']:.2f}" + (f" ({failed:,} fail)" if failed else "")

    rows = []
    for line in lines:
        series, peer = line["sides"]["zkv"], line["sides"].get("Redis")
        alone, most = series["1"], series[max(series, key=int)]
        shares = (cell(series[count], alone) if count in series else "" for count in counts[1:])
        requests = " / ".join(number(case["requests_per_commit"] or 0) for case in (alone, most))
        rates = number(peer["1"]["per_s"]) if peer else "", number(alone["per_s"])
        rows.append([f"{line['workload']}, {line['mode']}", *rates, *shares, requests])
    head = ["", "Redis, per second", "zkv, per second", *(f"{count} callers" for count in counts[1:]), "requests"]
    return (
        "The rates in the table are those of one caller. The next columns give zkv's rate with more callers as a share "
        "of that,\nand the last one the requests for each commit, with one caller and with the most.\n\n"
        f"{table(head, rows)}"
    )


def overload() -> str:
    lines = lines_of("contention", part="overload")
    rows = [
        [
            f"{line['workload']}, {line['mode']}",
            *(number(line[case]["per_s"]) for case in ("normal", "overloaded")),
            f"{sum(line['overloaded']['failures'].values()):,}",
            f"{line['overloaded']['unknown']:,}",
        ]
        for line in lines
    ]
    (normal, many), timeout_s, pause_s = (lines[-1][name] for name in ("callers", "timeout_s", "pause_s"))
    head = ["", "normal, per second", "overloaded, per second", "failed calls", "with `outcome_unknown`"]
    return (
        f"Under overload, {many} callers have a timeout of {timeout_s:g} s, and pause for up to {pause_s:g} s after "
        f"a failure.\nThe normal load is {normal} callers with the default timeout.\n\n{table(head, rows)}"
    )


HELD_MS: Final = 50
"""A request that takes a node longer is named."""


def collections() -> str:
    (calls,), (sizes,), (crash,) = (lines_of("collections", part=part) for part in ("calls", "sizes", "failover"))

    def beside_redis(head: list[str], figures: Line) -> str:
        rows = (
            [name, number(by_store["zkv"]), number(by_store["Redis"]) if "Redis" in by_store else ""]
            for name, by_store in figures.items()
        )
        return table(head, rows)

    (growth,), (largest,) = (lines_of("collections", part=part) for part in ("growth", "largest"))
    factors = {name: us["large"] / us["small"] for name, us in growth["median_us"].items()}
    steepest = max(factors, key=factors.__getitem__)
    held_ms = sorted(largest["median_ms"].items(), key=lambda call: -call[1])
    slow = ", ".join(f"{number(ms)} ms ({name})" for name, ms in held_ms if ms > HELD_MS)
    by_size = [
        (name, number(sizes[field]["small"]), number(sizes[field]["large"]))
        for name, field in (
            ("top ten and a rank", "leaders_us"),
            ("a new worker takes and releases a job", "first_job_us"),
        )
    ]
    parts = (
        f"One node and one Redis server each hold collections of {calls['items']:,} items. Redis's queue is a pair of "
        "lists,\nwithout timeouts, priorities or attempts. Memory is the growth of the process, for items "
        "with a name of 12 bytes.",
        beside_redis(["calls", "zkv, µs", "Redis, µs"], calls["median_us"]),
        beside_redis(["item of a", "zkv, bytes", "Redis, bytes"], calls["item_bytes"]),
        table(["µs, on one node", *(f"{count:,} items" for count in sizes["items"])], by_size),
        fill(
            f"Of {len(factors)} further operations, the one that grows most between these sizes ({steepest}) takes "
            f"{number(factors[steepest])} times as long. The largest request of each kind costs the node at most "
            f"{number(max(ms for _, ms in held_ms if ms <= HELD_MS))} ms of processor time"
            + (f", except for {slow}." if slow else "."),
            120,
        ),
        f"The members of the larger sorted set are freed {number(sizes['collected_s'])} s after it is deleted. "
        f"The longest get of another key\nin that time takes {number(sizes['longest_get_ms'])} ms.",
        f"After a crash of a queue's primary, a put in its shard returns after {crash['median_ms'][0]} ms, and after "
        f"{crash['median_ms'][1]} ms while\n{crash['workers'][1]} workers of one process wait for jobs.",
    )
    return "\n\n".join(parts)


def waiting() -> str:
    silent = [
        [
            line["case"],
            *(number(line["percent"][name]) for name in ("client", "nodes")),
            number(line["put_us"]["waiting"] / line["put_us"]["plain"]),
        ]
        for line in lines_of("waiting", part="silent")
    ]
    delivery = [
        [
            f"{side}, {line['case']:,}",
            number(figures["delivery_ms"]),
            number(figures["delivery_ms"] / figures["put_ms"]),
            number(figures["requests"]) if figures["requests"] else "",
            number(figures["per_s"]),
        ]
        for line in lines_of("waiting", part="delivery")
        for side, figures in line["medians"].items()
    ]
    outages = [
        [number(line["case"]), number(statistics.median(line["late_ms"]))]
        for line in lines_of("waiting", part="outage")
    ]
    return "\n\n".join(
        (
            table(["silent, in one process", "client, % of a core", "three nodes, %", "time of a put, factor"], silent),
            table(["store, followers", "add to delivery, ms", "in puts", "requests", "entries per second"], delivery),
            table(["partition, s", "event after its end, ms"], outages),
        )
    )


def celery() -> str:
    (speed,), (faults,) = (lines_of("celery", part=part) for part in ("speed", "faults"))
    rows = [
        [
            title,
            *(number(by_store[name]) for name in by_store),
            number(by_store["zkv"] / by_store["Redis"]) if "Redis" in by_store else "",
        ]
        for title, by_store in (
            ("tasks per second", speed["tasks_per_s"]),
            ("`delay().get()`, ms", speed["round_trip_ms"]),
        )
    ]
    head = [f"Celery {speed['celery']}", *speed["tasks_per_s"], "zkv / Redis"]
    return (
        f"{table(head, rows)}\n\n"
        f"Of {faults['tasks']:,} tasks with `acks_late`, {faults['lost']} are lost and {faults['repeated']} run twice "
        f"while a node is killed {faults['killed']['nodes']} times\nand one of three workers "
        f"{faults['killed']['workers']} times. Half of the tasks are in chords, and {faults['wrong_results']} results "
        "are missing or wrong."
    )


def gateway() -> str:
    rates = {line["row"]: line["per_s"] for line in lines_of("gateway") if "per_s" in line}
    rows = [
        (name, number(per_s["zkv"]), number(per_s["redis"]), number(per_s["zkv"] / per_s["redis"]))
        for name, per_s in rates.items()
    ]
    (faults,) = lines_of("gateway", part="faults")
    kills, transfers = faults["kills"], faults["transfers"]
    return f"{table(['per second', 'gateway', 'Redis', 'ratio'], rows)}\n\n" + fill(
        f"Of {faults['jobs']:,} RQ jobs, {faults['lost']} are lost, {faults['requeued']} must be requeued and "
        f"{faults['repeated']} run twice while a node is killed {kills['node']} times and one of two gateways "
        f"{kills['gateway']} times. Meanwhile {transfers['done']:,} transfers by MULTI and by script leave "
        f"{transfers.get('wrong totals', 0)} wrong totals.",
        120,
    )


def throughput() -> str:
    lines = recorded("throughput")
    counts = sorted({line["replicas"] for line in lines})
    clients = {"batched": "`mput` and `mget`", "pipelined": "pipelines", "asyncio": "256 coroutines"}
    rows = []
    verdicts: dict[str, list[str]] = {}
    for client, name in clients.items():
        rates = {line["replicas"]: line["ops_per_s"]["zkv"] for line in lines if line["client"] == client}
        rows.append([name, *(with_range(rates[count]) for count in counts)])
        verdicts.setdefault(verdict(rates), []).append(f"with {name}")
    head = ["operations/s", *(f"{count} replica{'s' * (count > 1)}" for count in counts)]
    found = "; ".join(f"{text} ({', '.join(names)})" for text, names in verdicts.items())
    return f"{table(head, rows)}\n\n" + fill(f"After {lines[-1]['runs']} rounds, {found}.", 120)


def latency() -> str:
    line = recorded("latency")[-1]
    cases = [
        (f"{number(load['part'] * line['full_per_s'])} operations/s ({load['part']:.0%})", load)
        for load in line["loads"]
        if load["part"] in (0.1, 0.5, 0.9)
    ]
    cases += [
        (f"values of {size['size']}", size) for size in line["sizes"] if size["size"] in ("16 B", "64 KB", "1 MB")
    ]
    rows = [
        [name, *(number(latencies[kind][part]) for kind in ("get", "put") for part in ("p50_ms", "p99_ms"))]
        for name, latencies in cases
    ]
    return table(["load", "get p50, ms", "get p99, ms", "put p50, ms", "put p99, ms"], rows)


def failover() -> str:
    rows = [
        (
            FAULTS[line["fault"]],
            len(line["interrupted_ms"]),
            number(line["p50_ms"]),
            number(line["longest_ms"]),
            f"{line['acknowledged']:,}",
            line["lost"],
        )
        for line in lines_of("failover", part="trials")
    ]
    return table(["fault", "trials", "median, ms", "longest, ms", "writes acknowledged", "writes lost"], rows)


def recovery() -> str:
    line = recorded("recovery")[-1]
    figures = [
        number(median(trial[name] for trial in line["trials"]))
        for name in ("healed_s", "p99_before_ms", "p99_during_ms")
    ]
    head = ["keys", "replicas restored after, s", "p99 before, ms", "p99 during recovery, ms"]
    return table(head, [[f"{line['keys']:,}", *figures]])


def durability() -> str:
    rates = recorded("durability")[-1]["per_s"]
    calls = {"puts": "`put`", "batches": "`mput` of 1,000 keys", "gets": "`get`"}
    rows = [
        [name, *(f"{rates[call][level] / rates[call]['none']:.2f}" for level in ("process", "disk"))]
        for call, name in calls.items()
    ]
    return table(["call", "`process` / memory", "`disk` / memory"], rows)


def memory() -> str:
    rows = [
        [f"{int(size):,}", *(number(side[size]["rss_per_key"]) for side in line["medians"].values())]
        for line in lines_of("memory", part="bytes")
        for size in line["medians"]["zkv"]
    ]
    return table(["value, bytes", "zkv, bytes per key", "Redis, bytes per key"], rows)


def full_cache() -> str:
    """Return the whole section with its heading, or "" if the experiment has not been recorded."""
    if not (lines := recorded("full_cache")):
        return ""
    line = lines[-1]
    rows = [
        (name, f"{side['hit_rate']:.1%}", number(side["longest_ms"]), len(side["errors"]))
        for name, side in line["sides"].items()
    ]
    least, greatest = (line[name] / line["limit_bytes"] for name in ("least_bytes", "greatest_bytes"))
    down = f"is marked as down {line['marked_down']} times" if line["marked_down"] else "is never marked as down"
    return (
        "\n## A full cache\n\n"
        "One node with `--eviction lru` and one Redis server with `allkeys-lru` each have a limit of "
        f"{line['limit_bytes'] // 10**6} MB. Once both are\nfull, they take turns at the same "
        f"{line['sides']['zkv']['requests']:,} requests for {line['seconds']} s. A request reads a whole value, hash, "
        f"deque or\nsorted set, and writes it if it is missing. The {line['keys']:,} keys hold up to "
        f"{max(shape['items'] for shape in line['shapes']):,} items or "
        f"{max(shape['items'] * shape['item_bytes'] for shape in line['shapes']) // 1000} kB each, and their\n"
        f"popularity follows Zipf's law with an exponent of {line['exponent']}.\n\n"
        f"{table(['', 'hit rate', 'longest call, ms', 'errors'], rows)}\n\n"
        f"The node uses between {least:.0%} and {greatest:.0%} of its limit, and {down}. Redis counts all its\n"
        "memory against the limit, and zkv only that of its entries.\n"
    )


def large_shard() -> str:
    """Return the whole section with its heading, or "" if the experiment has not been recorded at full size."""
    if not (lines := lines_of("large_shard", quick=False)):
        return ""
    line = lines[-1]
    head = ["phase", "duration, s", "longest call, ms", "longest step, ms", "longest resize, ms", "peak memory, MiB"]
    rows = [
        (
            phase["phase"],
            *(number(phase[name]) for name in ("seconds", "longest_call_ms", "longest_step_ms")),
            number(phase["longest_resize_ms"]) if phase["longest_resize_ms"] else "",
            number(phase["peak_bytes"] / 2**20),
        )
        for phase in line["phases"]
    ]
    text = (
        f"One shard on a primary and a backup, each with a WAL, receives {line['keys']:,} keys with values of "
        f"{line['value_bytes']} bytes. They are dumped. The primary then rewrites its WAL after a disk "
        "failure, is killed and restarted, and is drained. Finally the keys are flushed. Another client puts and gets "
        f"single keys all the time, and gets {len(line['errors'])} errors and {line['lost']} wrong values."
    )
    return (
        f"\n## A large shard\n\n{fill(text, 120)}\n\n{table(head, rows)}\n\n"
        "Steps are measured in processor time. A *resize* is a step in which Python resizes the dict of the shard. The "
        "memory is\nthe resident size of the largest node.\n"
    )


def top() -> str:
    """Return the whole section with its heading, or "" if the experiment has not been recorded at full size."""
    if not (lines := lines_of("top", quick=False)):
        return ""
    line = lines[-1]
    ratios = table(["", *line["ratios"]], [["with / without sampling", *(f"{r:.3f}" for r in line["ratios"].values())]])
    return (
        "\n## Finding hot and large keys\n\n"
        f"The table shows the throughput of three nodes with three replicas, relative to the same code without the\n"
        f"sampling for `zkv admin top`.\n\n{ratios}\n\n"
        f"With {line['keys']:,} keys, polling twice a second takes {line['polling_percent']:.2f}% of a core on each "
        "node. Under load, the command\nshows a new hot key, large value and large hash after "
        f"{with_range(line['found_s'])} s.\n"
    )


def idle() -> str:
    rows = [
        (
            " and ".join(name for name, field in (("WAL", "wal"), ("secret", "secret")) if line[field]) or "memory",
            line["nodes"],
            number(line["total_ms_per_s"] / 10),
            number(sum(line["wakeups_per_s"].values())),
        )
        for line in recorded("idle")
    ]
    return table(["", "nodes", "% of one core", "wake-ups per second"], rows)


def scale() -> str:
    lines = recorded("scale")
    columns = [
        (
            line["formation"]["map_bytes"] / 1000,
            line["awake"]["manager_us"] / 10_000,
            line["rest"]["manager_us"] / 10_000,
            line["host"]["taken_over_ms"],
            line["at_once"]["took_ms"] / 1000,
            max(line[phase]["longest_ms"] for phase in ("formation", "host", "at_once")),
        )
        for line in lines
    ]
    names = (
        "shard map, kB",
        "manager's CPU time with clients, % of a core",
        "manager's CPU time when idle, % of a core",
        "failover after a host stops responding, ms",
        "growing from a tenth of the nodes, s",
        "manager's longest step, ms",
    )
    rows = [[name, *map(number, values)] for name, *values in zip(names, *columns, strict=True)]
    return table(["", *(f"{line['nodes']:,} nodes" for line in lines)], rows)


def page() -> str:
    """Return the text of docs/benchmarks.md."""
    parts = (
        environment,
        comparison,
        deployed,
        users,
        transactions,
        contention,
        overload,
        collections,
        waiting,
        celery,
        gateway,
        throughput,
        latency,
        failover,
        recovery,
        durability,
        memory,
        full_cache,
        large_shard,
        top,
        idle,
        scale,
    )
    return Template(TEMPLATE.read_text(encoding="utf-8")).substitute({part.__name__: part() for part in parts})


def headline() -> str:
    """Return the README's headline figures."""
    rows = [
        [name, *(number(rate) for line in lines for rate in line["medians"].values())]
        for row, name in HEADLINE_ROWS.items()
        if (
            lines := lines_of("deployed", row=row, deployment="wal")
            + lines_of("deployed", row=row, deployment="wal+secret")
        )
    ]
    rates = table(["operations per second", "zkv", "Redis", "zkv with a secret", "Redis with TLS"], rows)
    items = [
        f"Single puts to three replicas, synced to disk, without a secret: {number(line['medians']['zkv'])} per second "
        f"(etcd: {number(line['medians']['etcd'])})."
        for line in lines_of("compare", row="put-disk")
        if "etcd" in line["medians"]
    ]
    items += [
        f"Batches on seven nodes with three replicas, in memory, without a secret: {number(line['medians']['zkv'])} "
        "operations per second."
        for line in lines_of("throughput", client="batched", replicas=3)
    ]
    gaps = {line["fault"]: number(line["p50_ms"]) for line in lines_of("failover", part="trials")}
    crash, stop, _ = FAULTS
    if crash in gaps and stop in gaps:
        items.append(f"Failover: {gaps[crash]} ms after a crash, and {gaps[stop]} ms if a node stops responding.")
    return f"\n{rates}\n\n" + "".join(f"- {item}\n" for item in items)


def main() -> None:
    """Write the page and the headline figures."""
    PAGE.write_text(page(), encoding="utf-8")
    text, found = HEADLINE.subn(lambda _: headline(), README.read_text(encoding="utf-8"))
    if not found:
        sys.exit("README.md lacks the lines <!-- headline figures --> and <!-- end of headline figures -->: add them")
    README.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
