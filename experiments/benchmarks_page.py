"""Write docs/benchmarks.md and the README's headline figures from results/. No experiment is run.

The text of the page is in benchmarks_page.txt, where `$name` stands for the value of the function of that name below.
Each part of the headline is formatted by the same function as the section of the page to which it links.
"""

from __future__ import annotations

import re
import sys
from collections import defaultdict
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
WIDTH: Final = 120
USED: Final = (
    "compare",
    "deployed",
    "cached_reads",
    "users",
    "transactions",
    "contention",
    "collections",
    "waiting",
    "idle_workers",
    "groups",
    "group_workers",
    "celery",
    "gateway",
    "gateway_workers",
    "one_shard",
    "throughput",
    "durability",
    "latency",
    "failover",
    "recovery",
    "memory",
    "full_cache",
    "large_shard",
    "backup_delay",
    "quotas",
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
    "put-secret": "`put` / `put` without a secret",
    "batches-16": "batches of 16-byte values / MSET and MGET",
    "batches-100": "batches of 100-byte values / MSET and MGET",
    "coroutines-replicated": "256 coroutines / zkv's batches of 256",
}
"""The rows of speed/deployed.py that are shown as a ratio of rates."""
COSTS: Final = {"job": "a job (put, take, done)", "transfer": "a transfer between two shards"}
"""Its rows that are shown as a ratio of times."""
CACHE_MIXES: Final = {
    "reads": "only reads",
    "other-keys": "5 % writes, to other keys",
    "reads-99": "1 % writes, to all keys",
    "reads-95": "5 % writes, to all keys",
    "reads-50": "50 % writes, to all keys",
}
CACHE_SIDES: Final = ("zkv cached", "zkv", "redis-py", "redis-py cached")
GROUP_WORKLOADS: Final = {"batches": "batches of 100", "single": "batches of 1", "transactions": "transactions"}
GROUP_LAYOUTS: Final = {"runs": "runs of 100", "single": "runs of 1"}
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


def paragraph(text: str) -> str:
    """Wrap text at the width of the manual."""
    return fill(text, WIDTH, break_on_hyphens=False)


def bullets(items: Iterable[str]) -> str:
    """Return a Markdown list."""
    return "\n".join(
        fill(item, WIDTH, initial_indent="- ", subsequent_indent="  ", break_on_hyphens=False) for item in items
    )


def lines_of(experiment: str, **where: object) -> list[Line]:
    """Return the recorded lines of an experiment that have these values."""
    return [line for line in recorded(experiment) if all(line.get(name) == value for name, value in where.items())]


def call_of(line: Line) -> str:
    """Return the name of the call that a line of the comparison measured."""
    return CALLS.get(line["call"], f"`{line['call']}`")


def machines(lines: Iterable[dict[str, Any]]) -> list[str]:
    """Describe the machine of most experiments, and then each other machine with the experiments that ran on it."""
    names: defaultdict[str, set[str]] = defaultdict(set)
    for line in lines:
        machine = line["machine"]
        text = "{cpus} cores ({processor}), {memory_gib} GiB of memory, {system}".format(**machine)
        names[text].add(f"`{line['experiment']}`")
    usual, *others = sorted(names, key=lambda text: -len(names[text]))
    return [f"Machine: {usual}.", *(f"Machine for {', '.join(sorted(names[text]))}: {text}." for text in others)]


def environment() -> str:
    lines = [line for name in USED for line in recorded(name) if not line.get("quick")]
    versions = lines[0]["versions"] | lines[0].get("other_versions", {})
    for line in recorded("gateway"):
        versions |= line.get("peers", {})
    first, last = (pick(line["when"] for line in lines)[:10] for pick in (min, max))
    items = (
        *machines(lines),
        f"Software: {', '.join(f'{name} {version}' for name, version in versions.items())}.",
        f"Dates: {first if first == last else f'{first} to {last}'}.",
        f"Commits: {', '.join(sorted({line['commit'] for line in lines}))}.",
    )
    return bullets(items)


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


def deployed_rates() -> str:
    """Return the table of rates with a WAL, which is also the table of the README."""
    rows = []
    for row, name in HEADLINE_ROWS.items():
        lines = [line for key in ("wal", "wal+secret") for line in lines_of("deployed", row=row, deployment=key)]
        if lines:
            rows.append([name, *(number(rate) for line in lines for rate in line["medians"].values())])
    return table(["operations per second", "zkv", "Redis", "zkv with a secret", "Redis with TLS"], rows)


def deployed() -> str:
    def rows(names: dict[str, str], ratio: Callable[[float, float], str]) -> Iterator[list[object]]:
        for row, name in names.items():
            if lines := {line["deployment"]: line for line in lines_of("deployed", row=row)}:
                first = next(iter(lines.values()))
                cells = (ratio(*lines[key]["medians"].values()) if key in lines else "" for key in DEPLOYMENTS)
                yield [name, first["nodes"], first["replicas"], *cells]

    head = ["nodes", "replicas", *DEPLOYMENTS.values()]
    speeds = table(["workload / reference", *head], rows(SPEEDS, lambda ours, theirs: number(ours / theirs)))
    costs = table(["time / time of a put", *head], rows(COSTS, lambda ours, theirs: number(theirs / ours)))
    return f"{speeds}\n\n{costs}"


def cached_medians(line: Line) -> list[float | None]:
    """Return the rate of each of `CACHE_SIDES`, or None for a side that was not measured."""
    return [median(line["per_s"][side]) if side in line["per_s"] else None for side in CACHE_SIDES]


def cached_rates() -> str:
    def rows(nodes: int) -> Iterator[list[object]]:
        for line in lines_of("cached_reads", part="rates", nodes=nodes):
            rates = cached_medians(line)
            ratios = [rate and rates[0] and rates[0] / rate for rate in rates[1:]]
            cells = (number(figure) if figure else "–" for figure in (*rates, *ratios))
            yield [CACHE_MIXES[line["mix"]], line["callers"], *cells]

    head = ["operations", "callers", *CACHE_SIDES, *(f"/ {side}" for side in CACHE_SIDES[1:])]
    version = recorded("cached_reads")[-1]["peers"].get("redis-server")
    seven_nodes = paragraph(
        "The second table is for seven nodes with three replicas and a secret. Redis is one server with TLS and two "
        "replicas. Unlike zkv, it acknowledges a write without waiting for them."
    )
    single_node = f"The first table is for one node{f', and one server of Redis {version}' if version else ''}."
    return "\n\n".join([single_node, table(head, rows(1)), seven_nodes, table(head, rows(7))])


def cached_writes() -> str:
    lines = lines_of("cached_reads", part="writes")
    head = ["nodes", "replicas", "key not cached", "reader idle", "reader busy", "reader stopped (SIGSTOP)"]
    return table(head, ([line["nodes"], line["replicas"], *map(with_range, line["ms"].values())] for line in lines))


def stale_reads() -> str:
    lines = lines_of("cached_reads", part="stale")
    rows = ([f"{line['link_ms']:g} ms", line["trials"], *line["stale"].values()] for line in lines)
    return table(["delay", "reads", *(f"stale, {side}" for side in lines[0]["stale"])], rows)


def users() -> str:
    line = recorded("users")[-1]
    calls, connect_ms = line["median_us"], line["connect_ms"]
    ratios = [f"{us['user'] / us['shared']:.3f}" for us in calls.values()]
    return f"{table(['', *calls], [['time as a user / with the secret', *ratios]])}\n\n" + paragraph(
        f"A new client connects to all nodes in {number(connect_ms['one'])} ms if the cluster has one user, and in "
        f"{number(connect_ms['many'])} ms if it has {line['users']:,} users."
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
    head = ["", "durability", "get, µs", "put, µs", "transfer in one shard, µs", "transfer between two shards, µs"]
    (calls,), (audit,), (ranges,) = (lines_of("transactions", part=part) for part in ("calls", "audit", "range"))
    few, many = calls["calls"]
    together_us, apart_us = (list(map(number, calls[side])) for side in ("one_hash_us", "many_hashes_us"))
    (small, large), us = ranges["keys"], ranges["median_us"]
    texts = (
        f"On a single node, a transaction that calls `incr` {few:,} times on one hash takes {together_us[0]} µs for "
        f"each call. With {many:,} calls, it takes {together_us[1]} µs for each. If every call uses a different hash, "
        f"these times are {apart_us[0]} and {apart_us[1]} µs.",
        f"While 8 processes make transfers between 100 accounts, a transaction that reads all accounts takes "
        f"{number(audit['median_ms'])} ms. The longest of {audit['audits']} such transactions takes "
        f"{number(audit['max_ms'])} ms.",
        f"Reading a range of 20 [ordered keys](guide/ordered-keys.md) takes {number(us['small'])} µs in a partition of "
        f"{small:,} keys, and {number(us['large'])} µs in a partition of {large:,} keys. After a crash of the large "
        f"partition's primary, the first such read takes {number(ranges['takeover_ms'])} ms.",
    )
    return "\n\n".join([table(head, rows), *map(paragraph, texts)])


def contention() -> str:
    lines = lines_of("contention", part="callers")
    counts = sorted({count for line in lines for count in line["sides"]["zkv"]}, key=int)

    def cell(figures: Line, alone: Line) -> str:
        failed = sum(figures["failures"].values())
        return f"{figures['per_s'] / alone['per_s']:.2f}" + (f" ({failed:,} fail)" if failed else "")

    def requests_of(figures: Line) -> str:
        return number(count) if (count := figures["requests_per_commit"]) else "under 0.1"

    rows = []
    for line in lines:
        series, peer = line["sides"]["zkv"], line["sides"].get("Redis")
        alone, most = series["1"], series[max(series, key=int)]
        shares = (cell(series[count], alone) if count in series else "" for count in counts[1:])
        requests = f"{requests_of(alone)} / {requests_of(most)}"
        rates = number(peer["1"]["per_s"]) if peer else "", number(alone["per_s"])
        rows.append([f"{line['workload']}, {line['mode']}", *rates, *shares, requests])
    head = ["", "Redis, per second", "zkv, per second", *(f"{count} callers" for count in counts[1:]), "requests"]
    return table(head, rows)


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
    text = (
        f"The next table compares a normal load with an overload. The normal load is {normal} callers with the default "
        f"timeout. The overload is {many} callers with a timeout of {timeout_s:g} s, in which only some of them can "
        f"commit. After a call has failed, its caller pauses for up to {pause_s:g} s."
    )
    return f"{paragraph(text)}\n\n{table(head, rows)}"


HELD_MS: Final = 50
"""The page lists each request that occupies a node for longer than this."""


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
    slow = [(name, number(ms)) for name, ms in held_ms if ms > HELD_MS]
    by_size = [
        (name, number(sizes[field]["small"]), number(sizes[field]["large"]))
        for name, field in (
            ("sorted set: top ten and a rank", "leaders_us"),
            ("queue: a new worker takes and releases a job", "first_job_us"),
        )
    ]
    parts = (
        paragraph(
            f"One node and one Redis server each hold collections of {calls['items']:,} items. On Redis, the queue is "
            "a pair of lists, which has no timeouts, priorities or limit on attempts."
        ),
        beside_redis(["calls", "zkv, µs", "Redis, µs"], calls["median_us"]),
        "The memory of an item is measured as the growth of the server's process. Each item has a name of 12 bytes.",
        beside_redis(["memory of an item", "zkv, bytes", "Redis, bytes"], calls["item_bytes"]),
        "The next table shows how the time of a call on one node depends on the size of the collection.",
        table(["time, µs", *(f"{count:,} items" for count in sizes["items"])], by_size),
        paragraph(
            f"Another {len(factors)} operations are measured at both sizes. The operation that slows down most "
            f"({steepest}) takes {number(factors[steepest])} times as long on the large collection."
        ),
        paragraph(
            "A node serves no other request while it executes one. The largest permitted request of each kind takes at "
            f"most {number(max(ms for _, ms in held_ms if ms <= HELD_MS))} ms of processor time"
            + (", with the following exceptions." if slow else ".")
        ),
        table(["request", "processor time, ms"], slow) if slow else "",
        paragraph(
            f"When the large sorted set is deleted, the node frees its members within {number(sizes['collected_s'])} "
            f"s. During that time, the longest `get` of another key takes {number(sizes['longest_get_ms'])} ms."
        ),
        paragraph(
            f"After a crash of a queue's primary, the next `put` in the same shard takes {crash['median_ms'][0]} ms. "
            f"It takes {crash['median_ms'][1]} ms if {crash['workers'][1]} workers of one process are waiting for "
            "jobs."
        ),
    )
    return "\n\n".join(filter(None, parts))


def silent_waits() -> str:
    rows = [
        [
            line["case"],
            *(number(line["percent"][name]) for name in ("client", "nodes")),
            number(line["put_us"]["waiting"] / line["put_us"]["plain"]),
        ]
        for line in lines_of("waiting", part="silent")
    ]
    return table(["waits", "client, % of a core", "three nodes, % of a core", "relative time of a put"], rows)


def idle_workers() -> str:
    rows = [
        [
            line["waiters"],
            f"{line['streams']:,}",
            *(number(line["ms_per_s"][name] / 10) for name in ("client", "nodes")),
            number(line["requests_per_s"]),
            *(number(max(0, line["added_kb"][name]) / 1024) for name in ("client", "nodes")),
            number(line["manager_wakeups_per_s"]),
        ]
        for line in recorded("idle_workers")
    ]
    load = ["client, % of a core", "three nodes, % of a core", "requests per second"]
    return table(["waiters", "streams", *load, "client, MiB", "three nodes, MiB", "manager's wake-ups"], rows)


def delivery() -> str:
    rows = [
        [
            side if side == "Redis" else f"zkv, {side}",
            f"{line['case']:,}",
            number(figures["delivery_ms"]),
            number(figures["delivery_ms"] / figures["put_ms"]),
            number(figures["requests"]) if figures["requests"] else "",
            number(figures["per_s"]),
        ]
        for line in lines_of("waiting", part="delivery")
        for side, figures in line["medians"].items()
    ]
    head = ["store", "followers", "delivery, ms", "delivery / put", "requests per delivery", "entries per second"]
    return table(head, rows)


def late_events() -> str:
    rows = [[number(line["case"]), number(median(line["late_ms"]))] for line in lines_of("waiting", part="outage")]
    return table(["length of the partition, s", "delay of the event, ms"], rows)


def group_rates() -> str:
    rows = []
    for line in lines_of("groups", part="rates"):
        rates = [line["sides"].get(side, {}).get("per_s") for side in ("zkv", "gateway", "Redis")]
        shares = [rate and rates[-1] and rate / rates[-1] for rate in rates[:-1]]
        workers = "1 worker" if line["workers"] == 1 else f"{line['workers']} {line['workers_are']}"
        cells = ("" if figure is None else number(figure) for figure in (*rates, *shares))
        rows.append([f"{GROUP_WORKLOADS[line['workload']]}, {workers}", *cells])
    return table(["entries per second", "zkv", "gateway", "Redis", "zkv / Redis", "gateway / Redis"], rows)


def group_sizes() -> str:
    lines = lines_of("groups", part="sizes")
    head = [f"{count:,} in {GROUP_LAYOUTS[line['layout']]}" for line in lines for count in line["entries"]]
    rows = [
        [name, *(number(time_us) for line in lines for time_us in line["median_us"][name])]
        for name in lines[0]["median_us"]
    ]
    call_ms, get_ms = (max(line["deletion"][-1][field] for line in lines) for field in ("call_ms", "longest_get_ms"))
    deletion = paragraph(
        f"Deleting one of the large groups takes at most {number(call_ms)} ms. The node then frees its pending entries "
        f"in the background. In the first two seconds, the longest `get` of another key takes {number(get_ms)} ms."
    )
    return f"{table(['time, µs', *head], rows)}\n\n{deletion}"


def group_workers() -> str:
    (line,) = lines_of("group_workers")
    return paragraph(
        "In a further run, {workers} worker processes in {groups} groups handle {entries:,} entries. A transaction "
        "completes at most {batch} of them. The run takes {seconds:.0f} s. Meanwhile a node is killed {nodes_killed} "
        "times, and a worker is killed {clients_killed} times and paused {clients_paused} times. The workers also keep "
        "some entries for too long, and try to complete some twice. In all, {commits:,} transactions commit, and "
        "{refused:,} are refused with `LockLost`. The check that exactly one transaction commits for each entry and "
        "each group finds {wrong_results} violations.".format(**line)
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
    return f"{table(head, rows)}\n\n" + paragraph(
        f"In a second run, three workers execute {faults['tasks']:,} tasks with `acks_late`, half of them in chords. "
        f"Meanwhile a node is killed {faults['killed']['nodes']} times, and a worker is killed "
        f"{faults['killed']['workers']} times. Of these tasks, {faults['lost']} are lost and {faults['repeated']} run "
        f"twice, and {faults['wrong_results']} results are missing or wrong."
    )


def slowdown(line: Line) -> str:
    """Format how many times as long a workload takes through the gateway as on Redis."""
    return number(line["per_s"]["redis"] / line["per_s"]["zkv"])


def gateway() -> str:
    rows = [
        (line["row"], number(line["per_s"]["zkv"]), number(line["per_s"]["redis"]), slowdown(line))
        for line in lines_of("gateway")
        if "per_s" in line
    ]
    return table(["commands or jobs", "gateway, per second", "Redis, per second", "times slower"], rows)


def gateway_faults() -> str:
    (faults,) = lines_of("gateway", part="faults")
    kills, transfers = faults["kills"], faults["transfers"]
    return paragraph(
        f"In a second run, {faults['jobs']:,} RQ jobs go through two gateways while a node is killed {kills['node']} "
        f"times and a gateway is killed {kills['gateway']} times. Of these jobs, {faults['lost']} are lost and "
        f"{faults['repeated']} run twice. Another {faults['requeued']} stay in one of RQ's registries and must be "
        f"requeued. At the same time, other clients make {transfers['done']:,} transfers between accounts with MULTI "
        f"and with a script. Their audits find {transfers.get('wrong totals', 0)} wrong totals."
    )


def gateway_workers() -> str:
    names = {"celery": "Celery", "rq": "RQ", "arq": "arq", "bullmq": "BullMQ"}
    counts = {
        "worker_exits": "exits of the worker",
        "lost": "jobs lost",
        "ran_twice": "jobs run twice",
        "producer_errors": "errors of producers",
    }
    rows = []
    for library, name in names.items():
        paused = {line["server"]: line for line in lines_of("gateway_workers", library=library, outage="pause")}
        sides = paused["gateway"], paused["redis"]
        rows.append([name, *(" / ".join(str(side[count]) for side in sides) for count in counts)])
    run = sides[0]
    method = paragraph(
        f"In a third run, {run['producers']} producers add {run['jobs']:,} jobs for one worker, and each library has "
        f"its default settings. After a third of the jobs, the whole cluster is paused for {run['outage_s']:g} "
        "seconds, and the gateway keeps running. Each cell shows the count for the gateway, and then the count for a "
        "Redis server that is paused in the same way."
    )
    return f"{method}\n\n{table(['library', *counts.values()], rows)}"


def one_shard() -> str:
    def row(name: str, redis_per_s: float, spread_per_s: float, one_shard_per_s: float) -> list[str]:
        ratios = (f"{per_s / redis_per_s:#.2g}" for per_s in (spread_per_s, one_shard_per_s))
        return [name, *map(number, (redis_per_s, spread_per_s, one_shard_per_s)), *ratios]

    rows = [
        row(line["row"], *(line["per_s"][side] for side in ("redis", "spread", "one shard")))
        for line in lines_of("one_shard", part="gateway")
    ]
    callers = {"threads": "Python thread", "gateway": "Redis client"}
    for line in lines_of("one_shard", part="namespaces", workload="enqueue"):
        for count in line["sides"].get("Redis", ()) if line["mode"] in callers else ():
            name = f"a key and a job, {count} {callers[line['mode']]}{'s' * (count != '1')}"
            rows.append(row(name, *(line["sides"][side][count]["per_s"] for side in ("Redis", "spread", "one shard"))))
    rates = (f"{side}, per second" for side in ("Redis", "spread", "one shard"))
    return table(["", *rates, "spread / Redis", "one shard / Redis"], rows)


def throughput() -> str:
    lines = recorded("throughput")
    counts = sorted({line["replicas"] for line in lines})
    clients = {"batched": "`mput` and `mget`", "pipelined": "pipelines", "asyncio": "256 coroutines"}
    rows = []
    verdicts = []
    for client, name in clients.items():
        measured = [line for line in lines if line["client"] == client]
        rates = {line["replicas"]: line["ops_per_s"]["zkv"] for line in measured}
        rows.append([name, f"{measured[-1]['operations']['zkv']:,}", *(with_range(rates[count]) for count in counts)])
        verdicts.append(f"With {name}, {verdict(rates)}.")
    head = ["operations per second", "operations in a run", *(f"{n} replica{'s' * (n > 1)}" for n in counts)]
    return f"{table(head, rows)}\n\n" + paragraph(f"There were {lines[-1]['runs']} rounds. {' '.join(verdicts)}")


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
    head = ["keys", "time to restore all replicas, s", "p99 before the crash, ms", "p99 during recovery, ms"]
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
    replicas = "one replica" if line.get("nodes", 1) == 1 else f"{line['nodes']} replicas"
    keys = f"the namespace `{line['namespace']}`" if line.get("namespace") else "its keys"
    method = paragraph(
        f"A cluster with `--eviction lru` holds {replicas} of {keys}. Each node and one Redis server with "
        f"`allkeys-lru` have a limit of {line['limit_bytes'] // 10**6} MB. Once both are full, they take turns at the "
        "same "
        f"{line['sides']['zkv']['requests']:,} requests for {line['seconds']} s. A request reads a whole value, hash, "
        f"deque or sorted set, and writes it if it is missing. The {line['keys']:,} keys hold up to "
        f"{max(shape['items'] for shape in line['shapes']):,} items or "
        f"{max(shape['items'] * shape['item_bytes'] for shape in line['shapes']) // 1000} kB each, and their "
        f"popularity follows Zipf's law with an exponent of {line['exponent']}."
    )
    usage = paragraph(
        f"The fullest node uses between {least:.0%} and {greatest:.0%} of its limit, and {down}. Redis counts all its "
        "memory against the limit, whereas zkv counts only the memory of its entries."
    )
    found = table(["", "hit rate", "longest call, ms", "errors"], rows)
    return f"\n## A full cache\n\n{method}\n\n{found}\n\n{usage}\n"


def quotas() -> str:
    """Return the whole section with its heading, or "" if the experiment has not been recorded."""
    if not (lines := recorded("quotas")):
        return ""
    head = ["writes", "namespace", "eviction", "peak / quota", "keys lost by the other", "errors of the other"]
    rows = [
        (
            line["workload"],
            *(f"`{line[name]}`" for name in ("namespace", "eviction")),
            f"{line['peak_bytes'] / line['quota_bytes']:.2f}",
            line["lost_keys"],
            len(line["neighbour_errors"]),
        )
        for line in lines
    ]
    method = paragraph(
        f"One namespace writes ten times its [quota](operating/quotas.md) of {lines[-1]['quota_bytes'] // 10**6} MB as "
        "fast as it can, while another namespace puts and gets keys. The cluster has three nodes with three replicas "
        "and `--eviction lru`, and the memory limit is four times the quota. The peak is the greatest growth of the "
        "entries of any node. It includes the tombstones and the evicted members that have not been freed yet."
    )
    return f"\n## Quotas\n\n{method}\n\n{table(head, rows)}\n"


def backup_delay() -> str:
    """Return the whole section with its heading, or "" if the experiment has not been recorded."""
    if not (lines := lines_of("backup_delay", quick=False)):
        return ""
    line = lines[-1]
    method = paragraph(
        f"Three nodes keep two replicas of {line['keys']:,} keys with a WAL. {line['writers']} asyncio tasks overwrite "
        f"random keys, and each waits for {line['think_ms']:g} ms on average between its writes. `zkv admin backup` "
        f"runs on the same machine. The command is `{line['command']}`."
    )
    head = ["writes", "duration, s", "per second", "median, ms", "99th percentile, ms", "longest, ms"]
    rows = [
        (label, *(number(line[phase][name]) for name in ("seconds", "writes_per_s", "p50_ms", "p99_ms", "longest_ms")))
        for phase, label in (("baseline", "without a backup"), ("backup", "during a backup"))
    ]
    return f"\n## Writes during a backup\n\n{method}\n\n{table(head, rows)}\n"


def large_shard() -> str:
    """Return the whole section with its heading, or "" if the experiment has not been recorded."""
    if not (lines := lines_of("large_shard", quick=False) or lines_of("large_shard")):
        return ""
    line = lines[-1]
    head = [
        "phase",
        "duration, s",
        "longest call, ms",
        "in another namespace, ms",
        "longest step, ms",
        "peak memory, MiB",
    ]
    rows = [
        (
            phase["phase"],
            *(number(phase[name]) for name in ("seconds", "longest_call_ms", "longest_other_call_ms")),
            number(max(phase["longest_step_ms"], phase["longest_resize_ms"])),
            number(phase["peak_bytes"] / 2**20),
        )
        for phase in line["phases"]
    ]
    method = paragraph(
        f"The cluster has three nodes with WALs, and three replicas. The experiment adds {line['keys']:,} keys with "
        f"values of {line['value_bytes']} bytes to a namespace that has one shard, and dumps them. It makes "
        "the shard's primary rewrite its WAL after a disk failure, kills it, restarts it, and drains the next primary. "
        "It writes further keys while the nodes evict for their memory limit, gives the namespace a quota, and writes "
        "while the quota evicts. Finally it flushes the keys, writes them again, and lets them all expire at once."
        + (" This is a short run, for which the machine need not have been idle." if line["quick"] else "")
    )
    terms = paragraph(
        "Two other clients write and read single keys all the time, one in that namespace and one in a namespace that "
        f"is spread over all shards. They see {len(line['errors'])} errors and {line['lost']} wrong values, and the "
        "table shows their longest calls. A *step* is a piece of work that a node does without interruption, and is "
        "measured in processor time. The peak memory is the resident size of the largest node."
    )
    return f"\n## A large shard\n\n{method}\n\n{table(head, rows)}\n\n{terms}\n"


def top() -> str:
    """Return the whole section with its heading, or "" if the experiment has not been recorded at full size."""
    if not (lines := lines_of("top", quick=False)):
        return ""
    line = lines[-1]
    ratios = table(["", *line["ratios"]], [["with / without sampling", *(f"{r:.3f}" for r in line["ratios"].values())]])
    method = paragraph(
        "Nodes always sample their requests, so that `zkv admin top` can report the busiest keys. The table shows the "
        "throughput of three nodes with three replicas, divided by the throughput of the same code without sampling."
    )
    polling = paragraph(
        f"In a cluster of {line['keys']:,} keys, asking for this report twice a second costs each node "
        f"{line['polling_percent']:.2f}% of a core. When a hot key, a large value and a large hash appear in a cluster "
        f"under load, the command lists all three after {number(median(line['found_s']))} s. The slowest trial takes "
        f"{number(max(line['found_s']))} s."
    )
    return f"\n## Finding hot and large keys\n\n{method}\n\n{ratios}\n\n{polling}\n"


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
        "time to grow to this size from a tenth of it, s",
        "manager's longest step, ms",
    )
    rows = [[name, *map(number, values)] for name, *values in zip(names, *columns, strict=True)]
    return table(["", *(f"{line['nodes']:,} nodes" for line in lines)], rows)


def page() -> str:
    """Return the text of docs/benchmarks.md."""
    parts = (
        environment,
        comparison,
        deployed_rates,
        deployed,
        cached_rates,
        cached_writes,
        stale_reads,
        users,
        transactions,
        contention,
        overload,
        collections,
        silent_waits,
        idle_workers,
        delivery,
        late_events,
        group_rates,
        group_sizes,
        group_workers,
        celery,
        gateway,
        gateway_faults,
        gateway_workers,
        one_shard,
        throughput,
        latency,
        failover,
        recovery,
        durability,
        memory,
        full_cache,
        large_shard,
        backup_delay,
        quotas,
        top,
        idle,
        scale,
    )
    return Template(TEMPLATE.read_text(encoding="utf-8")).substitute({part.__name__: part() for part in parts})


def headline() -> str:
    """Return the README's headline figures. Each paragraph or item links to the section that has its figures."""

    def link(text: str, section: str) -> str:
        return f"[{text}](docs/benchmarks.md#{section})"

    items = [
        f"If {link('each put is synced to disk', 'comparison-with-redis-and-etcd')} on three replicas, zkv completes "
        f"{number(line['medians']['zkv'])} puts per second, and etcd completes {number(line['medians']['etcd'])}."
        for line in lines_of("compare", row="put-disk")
        if "etcd" in line["medians"]
    ]
    items += [
        f"With {link('batches', 'throughput')}, seven nodes that keep three replicas in memory complete "
        f"{number(median(line['ops_per_s']['zkv']))} operations per second."
        for line in lines_of("throughput", client="batched", replicas=3)
    ]
    for line in lines_of("cached_reads", part="rates", nodes=1, callers=1, mix="reads"):
        cached, _, redis, _ = cached_medians(line)
        if cached and redis:
            items.append(
                f"With {link('cached reads', 'cached-reads')}, a client completes {number(cached)} gets per second on "
                f"keys that nobody writes, which is {number(cached / redis)} times the rate of redis-py."
            )
    gaps = {line["fault"]: number(line["p50_ms"]) for line in lines_of("failover", part="trials")}
    crash, stop, _ = FAULTS
    if crash in gaps and stop in gaps:
        items.append(
            f"A {link('failover', 'failover')} takes {gaps[crash]} ms after a crash, and {gaps[stop]} ms if a node "
            "stops responding."
        )
    slowdowns = {line["row"]: slowdown(line) for line in lines_of("gateway") if "per_s" in line}
    if "SET" in slowdowns and "BullMQ job" in slowdowns:
        items.append(
            f"Through the {link('gateway', 'the-gateway-for-redis-clients')}, a SET takes {slowdowns['SET']} times as "
            f"long as on Redis. A job of BullMQ, which is built on Lua scripts, takes {slowdowns['BullMQ job']} times "
            "as long."
        )
    caption = paragraph(
        f"In the table, zkv has its {link('default durability', 'with-a-secret-and-a-wal')}, and Redis syncs an "
        "append-only file every second."
    )
    return f"\n{caption}\n\n{deployed_rates()}\n\n{bullets(items)}\n"


def main() -> None:
    """Write the page and the headline figures."""
    PAGE.write_text(page(), encoding="utf-8")
    text, found = HEADLINE.subn(lambda _: headline(), README.read_text(encoding="utf-8"))
    if not found:
        sys.exit("README.md lacks the lines <!-- headline figures --> and <!-- end of headline figures -->: add them")
    README.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
