"""Write docs/benchmarks.md and the README's headline figures from results/. No experiment is run.

The text of the page is in `TEMPLATE`, where `$name` stands for the value of the function of that name below.
Each figure of the headline is also in the section of the page to which it links.
"""

from __future__ import annotations

import re
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from statistics import median
from string import Template
from textwrap import fill
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).parents[1]))  # import from this repository, not from an installed zkv
from experiments.shared.percentiles import MIN_RUN_S, publishable
from experiments.shared.record import ROOT, recorded

TEMPLATE: Final = ROOT / "docs" / "tools" / "benchmarks_page.txt"
PAGE: Final = ROOT / "docs" / "benchmarks.md"
README: Final = ROOT / "README.md"
HEADLINE: Final = re.compile(r"(?<=<!-- headline figures -->\n).*?(?=<!-- end of headline figures -->)", re.DOTALL)
WIDTH: Final = 120
USED: Final = (
    "peers",
    "calls",
    "floor",
    "resharding",
    "cutover",
    "cached_reads",
    "gateway",
    "celery",
    "workers",
    "contention",
    "failover",
    "busy_machine",
    "joint",
    "growing",
    "planned_changes",
    "replicas",
    "maintenance",
    "memory",
    "items",
    "many_keys",
    "lifecycle",
    "collections",
    "large_shard",
    "backup_delay",
    "restore_points",
    "idle",
    "scale",
)
COMPARED: Final = {"get": "`get`", "put": "`put`", "mput-100": "100 puts", "transfer": "transfer", "job": "job"}
PEERS: Final = ("etcd", "Redis")
DEFAULT_CLUSTER: Final = "secret"
"""The side of results/peers.jsonl that a plain `zkv start` creates. The side "zkv" is that cluster without a secret."""
STORES: Final = {"zkv": DEFAULT_CLUSTER, "etcd": "etcd", "Redis": "Redis"}
"""The heading of a column -> its side."""
DISKS: Final = (False, True)
"""Whether the sync is imitated."""
HEADLINE_CALLS: Final = {"get": "`get`", "put": "`put`", "transfer": "transaction on two keys"}
HEADLINE_CALLERS: Final = {"one": "1", "tasks": "100"}
CALLS: Final = {
    "mget-5": "`mget` of 5 keys",
    "mget-5-miss": "`mget` of 5 keys, one missing",
    "mget-5-mix": "`mget` of 5 keys, with 5 % writes to them",
    "mget-1000": "`mget` of 1,000 keys",
    "mput-1000": "`mput` of 1,000 keys",
    "pipeline": "pipeline of `incr` and `touch`",
    "hash-get": "hash: `get`",
    "sorted-incr": "sorted set: `incr`",
    "group": "stream: add, consume and trim 100 entries",
    "counter": "transaction on a shared counter",
    "search": "find 10 of 20,000 keys by prefix",
    "gateway-get": "`GET` through the gateway",
    "gateway-set": "`SET` through the gateway",
    "gateway-set-100": "gateway: pipeline of 100 `SET`s",
    "gateway-mget-5": "gateway: `MGET` of 5 keys",
    "gateway-mget-5-miss": "gateway: `MGET` of 5 keys, one missing",
    "gateway-mget-5-mix": "gateway: `MGET` of 5 keys, with 5 % writes to them",
    "gateway-get-100": "gateway: pipeline of 100 `GET`s",
    "gateway-get-100-miss": "gateway: pipeline of 100 `GET`s, one missing",
    "gateway-hget-10": "gateway: pipeline of 10 `HGET`s",
}
KINDS: Final = {"one": "1 thread", "threads": "4 threads", "tasks": "100 tasks"}
CALLERS: Final = KINDS | {"beside": "beside another client"}
FAULTS: Final = {
    "SIGKILL of a primary": "crash (SIGKILL)",
    "SIGSTOP of a primary": "no response (SIGSTOP)",
    "partition of a primary": "network partition",
}
DEPLOYMENTS: Final = {"process": "durability `process`", "memory": "no WAL", "one node": "one node with one replica"}
CACHE_MIXES: Final = {
    "reads": "only reads",
    "other-keys": "5 % writes, to other keys",
    "reads-99": "1 % writes, to all keys",
    "reads-95": "5 % writes, to all keys",
    "reads-50": "50 % writes, to all keys",
}
CACHE_SIDES: Final = ("zkv cached", "zkv", "redis-py", "redis-py cached")
BULK_STEPS: Final = {
    "idle": "none",
    "load": "load the keys",
    "dbsize": "`DBSIZE`",
    "keys": "`KEYS` with ten matches",
    "scan": "`SCAN` with ten matches",
    "dump": "dump the keys",
    "restart": "restart all processes",
    "replace": "replace a killed node",
    "flush": "`FLUSHDB`",
    "expire": "all keys expire at once",
    "hash-load": "load hashes of five fields",
    "zset-load": "load a sorted set",
    "zset-dump": "dump the sorted set",
    "zset-free": "free the sorted set",
}
MAINTENANCE_STEPS: Final = {"rejoin": "rejoin after 1,000 missed writes", "replace": "replace a killed node"}
"""The section on many keys has the other steps."""
PLANNED_CHANGES: Final = ("no change", "rolling restart", "join", "drain")
PIPELINES: Final = ("100 SETs", "100 GETs")
LONGEST_REQUESTS: Final = 5

Line = dict[str, Any]


def number(value: float) -> str:
    """Format a measurement with three significant digits, or with two if it is less than 100."""
    rounded = float(f"{value:.{3 if value >= 100 else 2}g}")
    return f"{rounded:,.0f}" if rounded >= 10 else f"{rounded:.1f}" if rounded >= 1 else f"{rounded:.2f}"


def ratio(value: float) -> str:
    """Format a ratio or a short time like a measurement, but with two significant digits however small it is."""
    return number(value) if value >= 0.1 else f"{value:#.2g}"


def relative(per_s: dict[str, list[float]], side: str, reference: str) -> str:
    """Format the median rate of one side divided by that of another, or a dash if that was not measured."""
    return ratio(median(per_s[side]) / median(per_s[reference])) if reference in per_s else "–"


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
    versions = {name: version for line in lines for name, version in (line["versions"] | line.get("peers", {})).items()}
    first, last = (pick(line["when"] for line in lines)[:10] for pick in (min, max))
    items = (
        *machines(lines),
        f"Software: {', '.join(f'{name} {version}' for name, version in versions.items())}.",
        f"Dates: {first if first == last else f'{first} to {last}'}.",
        f"Commits: {', '.join(sorted({line['commit'] for line in lines}))}.",
    )
    return bullets(items)


def peer_rates(is_slow: bool) -> dict[tuple[str, str], dict[str, list[float]]]:
    """Return the rates of each side on one of the disks, by call and callers."""
    return {(line["call"], line["callers"]): line["per_s"] for line in lines_of("peers", slow_sync=is_slow)}


def joined(words: Sequence[str]) -> str:
    """Return words as in "a, b and c"."""
    *first, last = words
    return f"{', '.join(first)} and {last}" if first else last


def store_rates(per_s: dict[str, list[float]]) -> list[str]:
    """Format the median rates of the default cluster and its peers, or a dash for a store that lacks the call."""
    return [number(median(per_s[side])) if side in per_s else "–" for side in STORES.values()]


def peer_table(is_slow: bool) -> str:
    """Return the rates of the default cluster and its peers, for each call and each kind of callers."""
    per_s = peer_rates(is_slow)
    rows = [
        [f"{name}, {callers}", *store_rates(per_s[call, kind])]
        for call, name in COMPARED.items()
        for kind, callers in KINDS.items()
    ]
    return table(["calls per second", *STORES], rows)


def is_faster(side: str, other: str, per_s: dict[str, list[float]]) -> bool:
    """Return whether one side has the higher median rate."""
    return median(per_s[side]) > median(per_s[other])


def where_faster(peer: str, is_slow: bool, calls: dict[str, str], shown_kinds: Collection[str]) -> str:
    """Return a sentence that names each of these cases in which a peer is faster than the default cluster."""
    per_s = peer_rates(is_slow)
    cases: defaultdict[str, list[str]] = defaultdict(list)
    for call, name in calls.items():
        measured = [kind for kind in shown_kinds if peer in per_s[call, kind]]
        if kinds := [KINDS[kind] for kind in measured if is_faster(peer, DEFAULT_CLUSTER, per_s[call, kind])]:
            cases["any number of callers" if len(kinds) == len(shown_kinds) else joined(kinds)].append(name)
    if not cases:
        return f"{peer} is faster in none of these cases."
    parts = [f"at {joined(names)} with {callers}" for callers, names in cases.items()]
    return f"{peer} is faster {'; '.join(parts)}."


def comparison(is_slow: bool) -> str:
    """Return the rates on one of the disks, and the cases in which a peer is faster."""
    verdict = " ".join(where_faster(peer, is_slow, COMPARED, KINDS) for peer in PEERS)
    return f"{peer_table(is_slow)}\n\n{paragraph(verdict)}"


def peers() -> str:
    return comparison(is_slow=False)


def peers_with_slow_sync() -> str:
    return comparison(is_slow=True)


def syncs() -> str:
    real_ms, imitated_ms = (number(lines_of("peers", slow_sync=is_slow)[-1]["sync_ms"]) for is_slow in DISKS)
    return paragraph(
        f"On this machine, a sync after a small append takes {real_ms} ms. The next table imitates a cloud's disk, on "
        f"which it takes {imitated_ms} ms: a seccomp filter replaces each sync of all three stores with a wait. The "
        "run fails if any store lets one caller write faster than those waits allow."
    )


def cost_table(side: str) -> str:
    """Return the rates of a cluster that differs in one respect, divided by those of the one without a secret."""
    columns = [(is_slow, kind) for is_slow in DISKS for kind in KINDS]
    per_s = {is_slow: peer_rates(is_slow) for is_slow in DISKS}
    head = ["call", *(f"slow sync, {KINDS[kind]}" if is_slow else KINDS[kind] for is_slow, kind in columns)]
    rows = [
        [name, *(relative(per_s[is_slow][call, kind], side, "zkv") for is_slow, kind in columns)]
        for call, name in COMPARED.items()
    ]
    return table(head, rows)


def secret() -> str:
    return cost_table("secret")


def layouts() -> str:
    return cost_table("1,024 shards")


def joint() -> str:
    rows = [
        (line["case"], number(line["joint_ms"]), f"{line['one_shard_ms'] / line['joint_ms']:.2f}")
        for line in lines_of("joint")
        if line["case"] != "failover"  # the section on failover has its duration
    ]
    (failover,) = lines_of("joint", case="failover")
    factor = failover["joint_ms"] / failover["one_shard_ms"]
    return (
        table(["case", "joint, ms", "speed relative to one shard"], rows)
        + f"\n\nA [failover](#failover) after a crash pauses the calls {factor:.1f} times as long as with one shard."
    )


def growing() -> str:
    columns = ("seconds", "calls", "failed", "longest_ms")
    rows = [(line["change"], *(f"{round(line[name]):,}" for name in columns)) for line in lines_of("growing")]
    return table(["change", "duration, s", "calls", "failed", "longest call, ms"], rows)


def call_row(call: str) -> list[str]:
    """Return the name of a call, the rates of one caller, and the ratio to Redis for each kind of callers."""
    per_s = {line["callers"]: line["per_s"] for line in lines_of("calls", call=call, secret=False)}
    rates = (number(median(per_s["one"][side])) for side in ("zkv", "Redis"))
    return [CALLS[call], *rates, *(relative(per_s.get(kind, {}), "zkv", "Redis") for kind in CALLERS)]


def calls() -> str:
    head = ["call", "zkv, per second", "Redis, per second", *CALLERS.values()]
    return table(head, map(call_row, CALLS))


def calls_verdict() -> str:
    ratios = [relative(line["per_s"], "zkv", "Redis") for line in lines_of("calls", callers="one", secret=False)]
    below_one = sum(text.startswith("0.") for text in ratios)
    return f"With one thread, Redis is faster at {below_one} of these {len(ratios)} calls."


def floor() -> str:
    stores = {"zkv": "zkv", "bare, ZeroMQ": "bare store on ZeroMQ"}
    rows = []
    for line in recorded("floor"):
        callers = KINDS["one" if line["threads"] == 1 else "threads"]
        shares = (relative(line["per_s"], store, "bare, TCP") for store in stores)
        rows.append([f"{COMPARED[line['call']]}, {callers}", *shares])
    return table(["call", *stores.values()], rows)


def resharding() -> str:
    line = recorded("resharding")[-1]
    restart, more, fewer = map(number, line["down_s"].values())
    return paragraph(
        f"With {line['keys']:,} values of {line['value_bytes']} bytes, a [change](operating/resharding.md) from one "
        f"shard to 1,024 keeps this cluster down for {more} seconds, and the way back for {fewer}. An ordinary restart "
        f"takes {restart} seconds. Each time lasts from `zkv stop` until `zkv start` returns."
    )


def cutover() -> str:
    columns = {
        "keys": "keys",
        "hot_items": "items in the large set",
        "writes_per_s": "writes per second",
        "copy_s": "first copy, s",
        "behind_s": "behind, s",
        "pause_s": "pause, s",
        "verification_s": "verification, s",
        "way_back_s": "way back, s",
    }
    rows = [
        [f"{line[name]:,}" if isinstance(line[name], int) else number(line[name]) for name in columns]
        for line in recorded("cutover")
    ]
    return table(list(columns.values()), rows)


def deployments() -> str:
    per_s = peer_rates(is_slow=False)
    rows = [
        [name, *(relative(per_s[call, "one"], side, "zkv") for call in COMPARED)] for side, name in DEPLOYMENTS.items()
    ]
    return table(["change", *COMPARED.values()], rows)


def cached_lines(part: str, **where: object) -> list[Line]:
    """Return the results of cached reads on the cluster that the page describes."""
    return lines_of("cached_reads", part=part, nodes=3, secret=False, **where)


def cached_rates() -> str:
    cached, *others = CACHE_SIDES
    rows = [
        [
            CACHE_MIXES[line["mix"]],
            line["callers"],
            number(median(line["per_s"][cached])),
            *(relative(line["per_s"], cached, side) for side in others),
        ]
        for line in cached_lines("rates")
    ]
    return table(["operations", "callers", f"{cached}, per second", *(f"/ {side}" for side in others)], rows)


def cached_writes() -> str:
    (line,) = cached_lines("writes")
    times_ms = [took_ms for state in ("idle", "busy", "stopped") for took_ms in line["ms"][state]]
    return paragraph(
        f"If another process has just cached a key, a write of that key takes between {number(min(times_ms))} and "
        f"{number(max(times_ms))} ms, whether the reader is idle, busy or stopped."
    )


def stale_reads() -> str:
    lines = lines_of("cached_reads", part="stale")
    rows = ([f"{line['link_ms']:g} ms", line["trials"], *line["stale"].values()] for line in lines)
    return table(["delay", "reads", *(f"stale, {side}" for side in lines[0]["stale"])], rows)


def gateway() -> str:
    rows = []
    for line in recorded("gateway"):
        if line["row"].startswith(PIPELINES):
            continue
        redis, *ours = (line["per_s"][side] for side in ("redis", "spread", "one shard"))
        rows.append([line["row"], *map(number, (redis, *ours)), *(ratio(per_s / redis) for per_s in ours)])
    return table(["per second", "Redis", "spread", "one shard", "spread / Redis", "one shard / Redis"], rows)


def gateway_pipelines() -> str:
    per_s = {line["row"]: line["per_s"] for line in recorded("gateway")}
    rows = []
    for pipeline in PIPELINES:
        usual = per_s[pipeline]
        by_key = per_s[f"{pipeline}, `--order key`"]
        rates = (usual["spread"], by_key["spread"], by_key["one shard"])
        rows.append([pipeline, *(ratio(rate / usual["one shard"]) for rate in rates)])
    return table(["pipeline", "spread", "spread, `--order key`", "one shard, `--order key`"], rows)


def celery() -> str:
    (line,) = lines_of("celery", part="speed")
    cases = {
        f"publish {line['tasks']:,} tasks, then wait for all": line["tasks_per_s"],
        "`delay().get()`, one at a time": line["round_trips_per_s"],
    }
    rows = [[name, *map(number, per_s.values()), ratio(per_s["zkv"] / per_s["Redis"])] for name, per_s in cases.items()]
    return table([f"tasks per second, Celery {line['celery']}", "zkv", "Redis", "zkv / Redis"], rows)


def workers() -> str:
    conditions = {"alone": (False, False), "beside a client that reads": (True, False), "a tenth fail": (False, True)}
    lines = [lines_of("workers", reader=reader, failures=failures)[0] for reader, failures in conditions.values()]
    rows = [[side, *(number(line["per_s"][side]) for line in lines)] for side in lines[0]["per_s"]]
    return table([f"jobs per second, RQ {lines[0]['rq']}", *conditions], rows)


def contention() -> str:
    lines = lines_of("contention", part="callers")
    counts = sorted({count for line in lines for count in line["sides"]["zkv"]} - {"1"}, key=int)

    def cell(series: Line, count: str) -> str:
        if count not in series:
            return "–"
        failed = sum(series[count]["failures"].values())
        return ratio(series[count]["per_s"] / series["1"]["per_s"]) + (f" ({failed:,} fail)" if failed else "")

    rows = [
        [f"`{line['workload']}`, {line['mode']}", *(cell(line["sides"]["zkv"], n) for n in counts)] for line in lines
    ]
    return table(["", *(f"{count} callers" for count in counts)], rows)


def overload() -> str:
    lines = lines_of("contention", part="overload", workload="order")
    rows = [
        [
            f"{line['callers'][1]:,} {line['mode']}",
            ratio(line["overloaded"]["per_s"] / line["normal"]["per_s"]),
            f"{sum(line['overloaded']['failures'].values()):,}",
            f"{line['overloaded']['unknown']:,}",
        ]
        for line in lines
    ]
    text = (
        "In the next table, there are so many callers that only some of them can commit within their timeout of "
        "{timeout_s:g} s. Each transaction stores an order, a job and an event. The rate of commits is divided by that "
        "of {callers[0]} callers with the default timeout."
    ).format(**lines[-1])
    return f"{paragraph(text)}\n\n{table(['callers', 'relative rate', 'failed calls', 'with `outcome_unknown`'], rows)}"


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


def busy_machine() -> str:
    lines = {(line["call"], line["spinners"], line["store"]): line for line in lines_of("busy_machine")}
    rows = []
    for call, spinners in dict.fromkeys(name[:2] for name in lines):
        ours = [lines[call, spinners, store] for store in ("zkv", "spread shards")]
        etcd = lines.get((call, spinners, "etcd"))
        rates = [number(line["per_s"]) for line in ours]
        rates.append(number(etcd["per_s"]) if etcd else "")
        longest = number(max(line["longest_s"] for line in ours))
        rows.append((COMPARED[call], spinners, *rates, longest, sum(line["failed"] for line in ours)))
    head = ["call", "spinning processes", "zkv", "with spread shards", "etcd", "zkv's longest call, s", "failed in zkv"]
    return table(head, rows)


def planned_changes() -> str:
    lines = recorded("planned_changes")
    rows = []
    for change in PLANNED_CHANGES:
        for line in lines:
            row = line["steps"][change]
            callers = "1 thread" if line["callers"] == 1 else f"{line['callers']} threads"
            counts = (f"{row[name]:,}" for name in ("failed", "maps", "copied"))
            rows.append([f"{change}, {callers}", number(row["wall_s"]), number(row["longest_ms"]), *counts])
    head = ["change", "duration, s", "longest call, ms", "failed calls", "maps", "copied keys"]
    load = "With {keys:,} keys, and a client whose threads together make {per_s} calls a second:".format(**lines[-1])
    return f"{load}\n\n{table(head, rows)}"


def replicas() -> str:
    rows = []
    for line in sorted(recorded("replicas"), key=lambda line: (line["keys"], line["callers"])):
        cells = [f"{line['keys']:,}", str(line["callers"])]
        for change in ("1 to 3", "3 to 1"):
            cells += [number(line["steps"][change][name]) for name in ("wall_s", "longest_ms")]
        rows.append([*cells, str(sum(step["failed"] for step in line["steps"].values()))])
    head = ["keys", "threads", "1 to 3, s", "longest call, ms", "3 to 1, s", "longest call, ms", "failed calls"]
    return table(head, rows)


def maintenance() -> str:
    def cells(ours: Line, theirs: Line) -> list[str]:
        return [ratio(ours["wall_s"]), ratio(ours["cpu_s"]), ratio(ours["cpu_s"] / theirs["cpu_s"])]

    (line,) = recorded("maintenance")
    steps = line["steps"]
    rows = ([name, *cells(steps[step]["zkv"], steps[step]["Redis"])] for step, name in MAINTENANCE_STEPS.items())
    sizes = "With {keys:,} keys in {shards:,} shards:".format(**line)
    return f"{sizes}\n\n{table(['step', 'duration, s', 'CPU time, s', 'CPU time / Redis'], rows)}"


def memory() -> str:
    sizes = {
        f"key with a value of {int(size):,} bytes": [side[size]["rss_per_key"] for side in line["medians"].values()]
        for line in lines_of("memory", part="bytes")
        for size in line["medians"]["zkv"]
    }
    sizes |= {f"item of a {line['kind']}": list(line["bytes"].values()) for line in recorded("items")}
    rows = [[name, number(ours), number(theirs), ratio(ours / theirs)] for name, (ours, theirs) in sizes.items()]
    return table(["", "zkv, bytes", "Redis, bytes", "zkv / Redis"], rows)


def bulk_cells(line: Line, step: str) -> dict[str, str]:
    """Return the row of a step of many_keys.py, by the headings of its columns."""
    ours, theirs = line["steps"][step]["zkv"], line["steps"][step].get("Redis", {})
    cells = {"step": BULK_STEPS[step], "duration, s": number(ours["wall_s"])}
    if line["part"] == "latency":
        p99_ms = publishable(ours["p99_ms"], ours["run_s"], f"the latency during the step {step}")
        usual_ms = line["steps"]["idle"]["zkv"]["p99_ms"]
        return cells | {"client's p99, ms": number(p99_ms), "/ usual p99": ratio(p99_ms / usual_ms)}
    cells["CPU time, s"] = number(ours["cpu_s"])
    if line["part"] == "lifecycle":
        failed = sum(ours["errors"].values())
        return cells | {"peak of a node, MiB": number(ours["peak_mib"]), "client's failed calls": str(failed)}
    return cells | {"CPU time / Redis": ratio(ours["cpu_s"] / theirs["cpu_s"]) if theirs.get("cpu_s") else "–"}


def many_keys() -> str:
    blocks = []
    for line in (*recorded("many_keys"), *recorded("lifecycle")):
        where = " in one shard" if line["one_shard"] else ""
        blocks.append(
            f"With {line['size']:,} entries{where}, beside a client that makes {line['per_s']:,} calls a second:"
        )
        rows = [bulk_cells(line, step) for step in line["steps"]]
        blocks.append(table(list(rows[0]), (list(row.values()) for row in rows)))
    return "\n\n".join(blocks)


def collections() -> str:
    (largest,) = lines_of("collections", part="largest")
    longest = sorted(largest["median_ms"].items(), key=lambda request: -request[1])[:LONGEST_REQUESTS]
    method = paragraph(
        "A node serves no other request while it executes one. Among the largest permitted requests on collections of "
        f"{largest['items']:,} items, the following take longest."
    )
    found = table(["request", "processor time, ms"], ((name, number(used_ms)) for name, used_ms in longest))
    return f"{method}\n\n{found}"


def large_shard() -> str:
    line = recorded("large_shard")[-1]
    head = ["phase", "duration, s", "longest call, ms", "in another namespace, ms", "longest step, ms", "peak, MiB"]
    rows = [
        (
            phase["phase"],
            *(number(phase[name]) for name in ("seconds", "longest_call_ms", "longest_other_call_ms")),
            number(max(phase["longest_step_ms"], phase["longest_resize_ms"])),
            number(phase["peak_bytes"] / 2**20),
        )
        for phase in line["phases"]
        if phase["phase"] not in ("failover", "rewrite")  # older results have a rewrite of the WAL
    ]
    method = paragraph(
        f"The cluster has three nodes with WALs, and three replicas. The experiment adds {line['keys']:,} keys with "
        f"values of {line['value_bytes']} bytes to a namespace that has one shard, and dumps them. It kills "
        "the shard's primary, restarts it, and drains the next primary. "
        "It writes further keys while the nodes evict for their memory limit, gives the namespace a quota, and writes "
        "while the quota evicts. Finally it flushes the keys, writes them again, and lets them all expire at once."
    )
    terms = paragraph(
        "Two other clients write and read single keys all the time, one in that namespace and one in a namespace that "
        f"is spread over all shards. They see {len(line['errors'])} errors and {line['lost']} wrong values, and the "
        "table shows their longest calls. A *step* is a piece of work that a node does without interruption, and is "
        "measured in processor time. The peak is the resident size of the largest node. The table leaves out the kill, "
        "whose pause is measured under [Failover](#failover)."
    )
    return f"{method}\n\n{table(head, rows)}\n\n{terms}"


def backup_delay() -> str:
    line = recorded("backup_delay")[-1]
    method = paragraph(
        f"Three nodes keep two replicas of {line['keys']:,} keys with a WAL. {line['writers']} asyncio tasks overwrite "
        f"random keys, and each waits for {line['think_ms']:g} ms on average between its writes. A backup that "
        f"takes less than {MIN_RUN_S:g} s is repeated."
    )
    rows = []
    for label, phase in (("without a backup", line["baseline"]), ("during a backup", line["backup"])):
        percentiles = publishable((phase["p50_ms"], phase["p99_ms"]), phase["seconds"], f"the latency {label}")
        rows.append([label, *map(number, (phase["seconds"], phase["writes_per_s"], *percentiles, phase["longest_ms"]))])
    return f"{method}\n\n{table(['writes', 'duration, s', 'per second', 'p50, ms', 'p99, ms', 'longest, ms'], rows)}"


def restore_point_cells(line: Line) -> dict[str, str]:
    """Return the column of one run of restore_points.py, by the names of its rows."""
    full = line["full"]
    later = line["later"]
    return {
        "full dump: size, MB": number(full["bytes"] / 10**6),
        "full dump: duration, s": number(full["seconds"]),
        "full dump: writes lost, in seconds at the usual rate": f"{full['lost_s']:.1f}",
        "full dump: longest write, ms": number(full["longest_ms"]),
        "increments: stored bytes / changed bytes": ratio(line["stored_ratio"]),
        "increments: duration, s": number(median(backup["seconds"] for backup in later)),
        "increments: writes lost, %": f"{line['cost_percent']:.1f}",
        "increments: longest write, ms": number(max(backup["longest_ms"] for backup in later)),
        "whole chain: stored bytes / changed bytes": ratio(line["chain_stored_ratio"]),
        "whole chain: writes lost, %": f"{line['chain_cost_percent']:.1f}",
        "between backups: longest write, ms": number(max(backup["usual_longest_ms"] for backup in later)),
        "`zkv admin restore` of the last point, s": number(line["restore_s"]),
    }


def restore_points() -> str:
    columns = {f"{line['keys']:,} keys": restore_point_cells(line) for line in recorded("restore_points")}
    names = next(iter(columns.values()), {})
    return table(["", *columns], ([name, *(cells[name] for cells in columns.values())] for name in names))


def idle() -> str:
    line = lines_of("idle", wal=True, secret=True)[-1]
    return paragraph(
        f"Together, {line['nodes']} idle nodes, their manager and the launcher use "
        f"{number(line['total_ms_per_s'] / 10)} % of one core, and wake up "
        f"{number(sum(line['wakeups_per_s'].values()))} times a second. The cluster has a WAL, a secret and 10,000 "
        "keys, half of them with a TTL. One client is connected, but sends no requests."
    )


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
        peers,
        peers_with_slow_sync,
        syncs,
        secret,
        calls,
        calls_verdict,
        floor,
        layouts,
        resharding,
        cutover,
        deployments,
        cached_rates,
        cached_writes,
        stale_reads,
        gateway,
        gateway_pipelines,
        celery,
        workers,
        contention,
        overload,
        failover,
        busy_machine,
        joint,
        growing,
        planned_changes,
        replicas,
        maintenance,
        memory,
        many_keys,
        collections,
        large_shard,
        backup_delay,
        restore_points,
        idle,
        scale,
        environment,
    )
    return Template(TEMPLATE.read_text(encoding="utf-8")).substitute({part.__name__: part() for part in parts})


def headline() -> str:
    """Return the README's headline figures. Each part links to the section that has its figures."""
    per_s = peer_rates(is_slow=False)
    caption = (
        "In this [comparison](docs/benchmarks.md#beside-etcd-and-redis), zkv with one shard, etcd and Redis each "
        "keep three copies on one small machine, and sync every write to disk. Only zkv encrypts. The figures are "
        "calls per second from Python."
    )
    rows = [
        [name, callers, *store_rates(per_s[call, kind])]
        for kind, callers in HEADLINE_CALLERS.items()
        for call, name in HEADLINE_CALLS.items()
    ]
    calls = HEADLINE_CALLS | {"transfer": "the transaction"}
    losses = " ".join(where_faster(peer, is_slow=False, calls=calls, shown_kinds=HEADLINE_CALLERS) for peer in PEERS)
    verdict = f"{losses} In the other cases, zkv is faster. Of the three, only Redis can lose a write in a failover."
    crash, stop = (number(lines_of("failover", part="trials", fault=fault)[-1]["p50_ms"]) for fault in list(FAULTS)[:2])
    pause = (
        f"A [failover](docs/benchmarks.md#failover) typically pauses the writes to a node's keys for {crash} ms if the "
        f"node crashes under `zkv start`, and for {stop} ms if it stops responding."
    )
    blocks = (paragraph(caption), table(["call", "callers", *STORES], rows), paragraph(verdict), paragraph(pause))
    return "\n" + "\n\n".join(blocks) + "\n"


def main() -> None:
    """Write the page and the headline figures."""
    PAGE.write_text(page(), encoding="utf-8")
    text, found = HEADLINE.subn(lambda _: headline(), README.read_text(encoding="utf-8"))
    if not found:
        sys.exit("README.md lacks the lines <!-- headline figures --> and <!-- end of headline figures -->: add them")
    README.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
