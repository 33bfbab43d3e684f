"""Draw results/figures/*.png and *.svg from results/*.jsonl. No experiment is run.

A figure from a quick run is marked as such. A figure whose experiment has no results is skipped.

\b
    python experiments/notebooks/figures.py
    python experiments/notebooks/figures.py expiry_lag scans
    python experiments/notebooks/figures.py --list

To add a figure, write a function with the decorator `@figure(experiment, ...)`. It receives a figure and a result line.
With `each`, that line has a field "lines" with one line for each configuration. Notebooks use `image`, `newest` and
`table`.
"""

from __future__ import annotations

import io
import math
import statistics
import sys
from collections.abc import Callable, Hashable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

ROOT: Final = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))  # if this is run as a script
from experiments.shared.record import Damaged, recorded  # noqa: E402

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

FIGURES: Final = ROOT / "results" / "figures"
Line = dict[str, Any]
Draw = Callable[["Figure", Line], None]
Each = Callable[[Line], Hashable]
"""Returns the configuration that a line belongs to, or None if the line is not to be drawn."""

# Okabe and Ito's colours, which colour-blind people can tell apart, too.
BLUE: Final = "#0072B2"
ORANGE: Final = "#E69F00"
GREEN: Final = "#009E73"
RED: Final = "#D55E00"
GREY: Final = "#999999"
STYLE: Final[Any] = {
    "figure.dpi": 150,
    "font.size": 9,
    "axes.titlesize": 10,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "grid.color": "#dddddd",
    "grid.linewidth": 0.6,
    "axes.axisbelow": True,
    "legend.frameon": False,
    "svg.hashsalt": "zkv",  # the same results give the same file
}


class Drawing(NamedTuple):
    """One figure."""

    draw: Draw
    experiment: str
    where: dict[str, Any]
    """Fields that the line must have, with their values."""
    each: Each | None
    """None: the figure needs only one line."""
    size: tuple[float, float]


DRAWINGS: Final[dict[str, Drawing]] = {}


def figure(
    experiment: str, *, size: tuple[float, float] = (6.4, 3.4), each: Each | None = None, **where: Any
) -> Callable[[Draw], Draw]:
    """Register a function that draws the newest line of an experiment that matches `where`."""

    def register(draw: Draw) -> Draw:
        DRAWINGS[draw.__name__] = Drawing(draw, experiment, where, each, size)
        return draw

    return register


def newest(experiment: str, each: Each | None = None, **where: Any) -> Line | None:
    """Return the newest line of an experiment that matches `where`, or None. Quick runs count only if there are no
    others.

    With `each`, the field "lines" of the result holds the newest line of each configuration.
    """
    fitting = [line for line in recorded(experiment) if all(line.get(name) == value for name, value in where.items())]
    if each is not None:
        fitting = [line for line in fitting if each(line) is not None]
    chosen = [line for line in fitting if not line.get("quick")] or fitting
    if not chosen:
        return None
    if each is None:
        return chosen[-1]
    return chosen[-1] | {"lines": list({each(line): line for line in chosen}.values())}


# --- what several figures need --------------------------------------------------------------------------------------


def limit(axes: Axes, value: float, text: str) -> None:
    """Draw a target as a dashed line."""
    axes.axhline(value, color=RED, linewidth=1, linestyle="--")
    axes.annotate(
        text,
        (1.0, value),
        xycoords=("axes fraction", "data"),
        xytext=(-2, 2),
        textcoords="offset points",
        color=RED,
        ha="right",
        va="bottom",
        fontsize=8,
        bbox={"boxstyle": "square,pad=0", "color": "white", "alpha": 0.7},
    )


def distributions(axes: Axes, curves: dict[str, tuple[list[list[float]], str]]) -> None:
    """Draw percentiles so that p90, p99 and p99.9 are equally far apart: label -> ([[fraction, ms]], colour)."""

    def place(fraction: float) -> float:
        return -math.log10(1 - fraction)

    for label, (curve, colour) in curves.items():
        inner = [(fraction, ms) for fraction, ms in curve if 0.5 <= fraction < 1]
        axes.plot([place(one[0]) for one in inner], [one[1] for one in inner], marker=".", color=colour, label=label)
    shown = (0.5, 0.9, 0.99, 0.999)
    axes.set_xticks([place(fraction) for fraction in shown], [f"p{100 * fraction:g}" for fraction in shown])
    axes.set_yscale("log")
    axes.set_ylabel("ms, from when it was due")
    axes.legend()


def bars(axes: Axes, groups: list[str], series: dict[str, tuple[list[float], str]], form: str = "{:,.0f}") -> None:
    """Draw groups of bars: label -> (a value for each group, colour)."""
    width = 0.8 / len(series)
    for number, (label, (values, colour)) in enumerate(series.items()):
        places = [group + (number - (len(series) - 1) / 2) * width for group in range(len(groups))]
        drawn = axes.bar(places, values, width * 0.92, color=colour, label=label)
        axes.bar_label(drawn, [form.format(value) for value in values], fontsize=7, padding=1)
    axes.set_xticks(range(len(groups)), groups)
    axes.grid(visible=False, axis="x")


# --- expiry ---------------------------------------------------------------------------------------------------------


@figure("expiry", part="lag", size=(6.4, 4.4))
def expiry_lag(drawn: Figure, line: Line) -> None:
    above, below = drawn.subplots(2, sharex=True, height_ratios=(3, 2))
    at_s = [one["at_s"] for one in line["samples"]]
    for node, colour in enumerate((BLUE, ORANGE, GREEN)):
        above.plot(at_s, [one["lag_ms"][node] for one in line["samples"]], color=colour, label=f"server{node + 1}")
    limit(above, 50, "target: 50 ms")
    above.set_ylim(bottom=0)
    above.set_ylabel("lag, p99 of 5 s, ms")
    above.set_title(f"How late expired entries are reclaimed: {line['expired_per_s']:,} of them per second")
    above.legend(ncols=3)
    below.plot(at_s, [one["expiring_keys"] / 1e6 for one in line["samples"]], color=GREY)
    below.set_ylim(bottom=0)
    below.set_ylabel("keys with a TTL,\nmillions")
    below.set_xlabel("s")


@figure("expiry", part="writes", size=(8.4, 3.4))
def expiry_writes(drawn: Figure, line: Line) -> None:
    keys = line["settings"]["keys"]
    places = drawn.subplots(1, 3, width_ratios=(3, 3, 2))
    for axes, what, title in zip(places, ("single", "batch"), ("single puts", "batches of 100"), strict=False):
        curves = line["curves"]
        distributions(
            axes,
            {
                "no TTLs": (curves["none"][what], GREY),
                f"{keys / 1e6:g} M keys expire": (curves["expiring"][what], BLUE),
            },
        )
        axes.set_title(f"{title}: p99 {line[f'{what}_p99_times']:.2f} times")
    idle = line["idle_cpu_ms_per_s"]
    per_s = line["settings"]["expiring_per_s"]
    names = {"none": "no TTLs", "far": "distant\nTTLs", "expiring": f"{per_s:,}/s\nexpire"}
    bars(places[2], list(names.values()), {"": ([idle[kind] for kind in names], BLUE)}, "{:.0f}")
    places[2].set_title("an idle node")
    places[2].set_ylabel("ms of CPU per second")


# --- memory ---------------------------------------------------------------------------------------------------------


@figure("memory", part="bytes")
def memory_bytes(drawn: Figure, line: Line) -> None:
    axes = drawn.subplots()
    medians = line["medians"]
    sizes = list(medians["zkv"])
    series = {
        "zkv, RSS": ([medians["zkv"][size]["rss_per_key"] for size in sizes], BLUE),
        "zkv, accounted": ([medians["zkv"][size]["account_per_key"] for size in sizes], "#56B4E9"),
    }
    if "redis" in medians:
        series["Redis, RSS"] = [medians["redis"][size]["rss_per_key"] for size in sizes], ORANGE
        series["Redis, used_memory"] = [medians["redis"][size]["used_per_key"] for size in sizes], "#F0E442"
    bars(axes, [f"values of {size} bytes" for size in sizes], series)
    axes.set_ylabel("bytes per key")
    axes.set_title("Memory per key (16-character key and its value)")
    axes.legend()


@figure("memory", part="bytes", size=(8.4, 3.2))
def memory_account(drawn: Figure, line: Line) -> None:
    rows = line["rows"]["zkv"]
    for axes, (size, runs) in zip(drawn.subplots(1, len(rows)), rows.items(), strict=True):
        samples = runs[-1]["samples"]
        keys = [one["keys"] / 1e6 for one in samples]
        axes.plot(keys, [one["rss_bytes"] / 2**20 for one in samples], marker=".", color=BLUE, label="RSS")
        account = [one["account_bytes"] / 2**20 for one in samples]
        axes.plot(keys, account, marker=".", color=ORANGE, label="account")
        axes.set_title(f"values of {size} bytes: {line['medians']['zkv'][size]['account_to_rss']:.2f}")
        axes.set_xlabel("keys, millions")
        axes.set_xlim(left=0)
        axes.set_ylim(bottom=0)
        axes.set_ylabel("MiB")
        axes.legend()


@figure("memory", part="layouts", size=(10, 5.6))
def memory_layouts(drawn: Figure, line: Line) -> None:
    above, below = drawn.subplots(2)
    medians = line["medians"]
    colours = {"tuple": BLUE, "pair": "#56B4E9", "packed": ORANGE, "encoded": RED, "slots": GREY}
    bars(
        above,
        [f"values of {size} bytes" for size in medians],
        {name: ([of[name]["rss_per_key"] for of in medians.values()], colour) for name, colour in colours.items()},
    )
    above.set_ylabel("bytes per key")
    above.set_title("Memory per key and time per operation, by layout")
    above.legend(ncols=len(colours))
    kinds = [(kind, size) for size in medians for kind in ("get", "put")]
    bars(
        below,
        [f"{kind}, {size} B" for kind, size in kinds],
        {
            name: ([medians[size][name][f"cold_{kind}_times"] for kind, size in kinds], colour)
            for name, colour in colours.items()
        },
        "{:.2f}",
    )
    below.set_ylabel("time relative to tuple, cold")


@figure("memory", part="eviction")
def memory_eviction(drawn: Figure, line: Line) -> None:
    axes = drawn.subplots()
    rows = line["rows"]
    bars(
        axes,
        [f"s = {row['skew']}\n{row['part']:.0%} of the memory" for row in rows],
        {
            "random eviction": ([100 * row["random"] for row in rows], GREY),
            "zkv, --eviction lru": ([100 * row["zkv"] for row in rows], BLUE),
            "exact LRU": ([100 * row["exact_lru"] for row in rows], ORANGE),
        },
        "{:.1f}",
    )
    axes.set_ylim(0, 100)
    axes.set_ylabel("hit rate, %")
    axes.set_title("Hit rate by eviction policy, at equal entries under a Zipf load")
    axes.legend(ncols=3, loc="upper center")


@figure("memory", part="pauses")
def memory_pauses(drawn: Figure, line: Line) -> None:
    axes = drawn.subplots()
    for row, colour, label in zip(line["rows"], (BLUE, GREY), ("in a node", "CPython defaults"), strict=True):
        points = row["drawn"]
        axes.scatter(
            [held / 1e6 for held, _ in points],
            [ms for _, ms in points],
            s=4,
            color=colour,
            rasterized=True,
            label=f"{label}: longest {row['longest_ms']:.2g} ms",
        )
    limit(axes, 10, "target: 10 ms")
    axes.set_yscale("log")
    axes.set_xlabel("keys in the node, millions")
    axes.set_ylabel("ms")
    axes.set_title("Pauses of the garbage collector")
    axes.legend(markerscale=3)


@figure("cleanup", size=(9.6, 3.4))
def cleanup(drawn: Figure, line: Line) -> None:
    ways = {"wheel": (BLUE, "timing wheel"), "scan": (ORANGE, "a scan each second")}
    rows = line["rows"]
    most_keys = max(row["keys"] for row in rows)
    usual = next(row["writes_per_s"] for row in rows if row["keys"] < most_keys)
    by_keys = [row for row in rows if row["writes_per_s"] == usual]
    by_writes = [row for row in rows if row["keys"] == most_keys]
    panels = (
        ("longest_ms", by_keys, "keys", f"by keys, at {usual:,} writes per second"),
        ("busy_ms_per_s", by_keys, "keys", f"by keys, at {usual:,} writes per second"),
        ("busy_ms_per_s", by_writes, "writes_per_s", f"by writes per second, with {most_keys:,} keys"),
    )
    labels = {"longest_ms": "longest pause, ms", "busy_ms_per_s": "CPU time, ms per second"}
    for axes, (what, chosen, by, title) in zip(drawn.subplots(1, 3), panels, strict=True):
        for way, (colour, label) in ways.items():
            points = sorted((row[by], row[what]) for row in chosen if row["way"] == way)
            axes.plot(*zip(*points, strict=True), marker=".", color=colour, label=label)
        axes.set_xscale("log")
        axes.set_yscale("log")
        axes.set_ylim(0.3, 1500)
        axes.xaxis.set_major_formatter("{x:,.0f}")
        axes.yaxis.set_major_formatter("{x:,g}")
        axes.set_ylabel(labels[what])
        axes.set_title(title, fontsize=8)
        axes.legend(fontsize=7)
    drawn.suptitle("Finding the keys that have expired", fontsize=10)


# --- scans ----------------------------------------------------------------------------------------------------------


@figure("scans")
def scans(drawn: Figure, line: Line) -> None:
    axes = drawn.subplots()
    per_s = line["medians"]["scanning"]["keys_per_s"]
    distributions(
        axes,
        {
            "nothing": (line["curves"]["quiet"], GREY),
            "only computes": (line["curves"]["computing"], ORANGE),
            f"scans, {per_s:,.0f} keys per second": (line["curves"]["scanning"], BLUE),
        },
    )
    axes.set_title(f"Single puts, by what another process does (scans: p99 {line['p99_times']['scanning']:.2f} times)")


# --- balance --------------------------------------------------------------------------------------------------------


@figure("balance", size=(8.4, 3.2))
def balance(drawn: Figure, line: Line) -> None:
    kinds = line["kinds"]
    names = {"sequential": "sequential keys", "uuid": "UUIDs"}
    places = drawn.subplots(1, len(kinds), sharey=True, squeeze=False)[0]
    for axes, (kind, found) in zip(places, kinds.items(), strict=True):
        per_node = list(found["keys_per_node"].values())
        mean = sum(per_node) / len(per_node)
        shown = axes.bar(range(1, len(per_node) + 1), per_node, color=BLUE)
        axes.bar_label(
            shown,
            [f"{count / mean:.3f} of the mean" for count in per_node],
            label_type="center",
            rotation=90,
            fontsize=7,
            color="white",
        )
        axes.axhline(mean, color=GREY, linewidth=1)
        axes.axhline(line["limit_times"] * mean, color=RED, linewidth=1, linestyle="--")
        axes.set_ylim(0, 1.1 * mean)
        axes.yaxis.set_major_formatter("{x:,.0f}")
        axes.set_xticks(range(1, len(per_node) + 1))
        axes.grid(visible=False, axis="x")
        axes.set_xlabel("node")
        axes.set_title(f"{names.get(kind, kind)}: max/mean {found['max_to_mean']:.3f}")
    places[0].set_ylabel("keys of the node")
    limit = f"target: at most {line['limit_times']:g} × the mean (dashed)"
    drawn.suptitle(f"{line['keys']:,} keys on {line['nodes']} nodes; {limit}", fontsize=10)


# --- failover -------------------------------------------------------------------------------------------------------


def fault_of(line: Line) -> Hashable:
    """Return the fault of a series of trials."""
    return line.get("fault")


@figure("failover", part="timeline", size=(9.6, 5.4))
def failover_timeline(drawn: Figure, line: Line) -> None:
    rate, latency, errors = drawn.subplots(3, sharex=True, height_ratios=(3, 3, 1))
    bins = line["bins"]
    at_s = [(number + 0.5) * line["bin_ms"] / 1000 for number in range(len(bins["ops_per_s"]))]
    rate.plot(at_s, bins["ops_per_s"], color=BLUE, linewidth=0.8)
    rate.set_ylim(bottom=0)
    rate.set_ylabel("ops/s")
    for name, colour in (("p99", ORANGE), ("p50", BLUE)):
        figures = [math.nan if ms is None else ms for ms in bins[f"{name}_ms"]]
        latency.plot(at_s, figures, color=colour, linewidth=0.8, label=name)
    latency.set_yscale("log")
    latency.set_ylabel("ms, by when it was due")
    latency.legend(ncols=2, loc="upper right")
    errors.bar(at_s, bins["errors"], line["bin_ms"] / 1000, color=RED)
    errors.set_ylim(0, max(1, *bins["errors"]))
    errors.set_ylabel("errors")
    errors.set_xlabel(f"s (bins of {line['bin_ms']} ms)")
    errors.set_xlim(0, at_s[-1])
    for event in line["events"]:
        for axes in (rate, latency, errors):
            axes.axvspan(event["at_s"], event["well_at_s"], color=GREY, alpha=0.12, linewidth=0)
            axes.axvspan(event["at_s"], event["ended_at_s"], color=RED, alpha=0.12, linewidth=0)
            axes.axvline(event["at_s"], color=RED, linewidth=0.8)
        rate.annotate(
            f"{event['what']}\n{event['who']}",
            (event["at_s"], 1),
            xycoords=("data", "axes fraction"),
            xytext=(0, 3),
            textcoords="offset points",
            va="bottom",
            fontsize=8,
        )
    settings = line["settings"]
    drawn.suptitle(
        (
            f"{settings['per_s']:g} operations per second on {settings['keys']:,} keys "
            "(red: fault; grey: until healthy and balanced)"
        ),
        fontsize=10,
    )


@figure("failover", each=fault_of, size=(8.4, 4.2))
def failover_interruptions(drawn: Figure, line: Line) -> None:
    """Use two scales, because a crash is detected at once and an unresponsive node only after a timeout."""
    places = {"p50_ms": 0.5, "p95_ms": 0.95, "longest_ms": 1.0}
    deaths = [one for one in line["lines"] if "SIGKILL" in one["fault"]]
    silences = [one for one in line["lines"] if "SIGKILL" not in one["fault"]]
    left, right = drawn.subplots(1, 2, sharey=True)
    calm_ms = [ms for one in line["lines"] for ms in one["without_fault_ms"]]
    left.ecdf(calm_ms, color=GREY, linestyle="--", label=f"without a fault: {len(calm_ms)} trials")
    for axes, lines in ((left, deaths), (right, silences)):
        asked: set[tuple[float, float]] = set()
        for one, colour in zip(lines, (BLUE, ORANGE, GREEN, "#CC79A7"), strict=False):
            axes.ecdf(one["interrupted_ms"], color=colour, label=f"{one['fault']}: {len(one['interrupted_ms'])} trials")
            asked |= {(limit_ms, places[name]) for name, limit_ms in one.get("limits_ms", {}).items()}
        if asked:
            columns = zip(*sorted(asked), strict=True)
            axes.scatter(*columns, marker="<", color=RED, zorder=3, clip_on=False, label="target: left of here")
        axes.set_xlim(left=0)
        axes.set_xlabel("longest time between two acknowledged writes, ms")
        axes.legend(loc="upper center", bbox_to_anchor=(0.5, -0.2))
    left.set_ylabel("fraction of trials")
    left.set_title("Write interruption when a node crashes")
    right.set_title("When it is paused or partitioned")


def moment_of(line: Line) -> Hashable:
    """Return the time of a trial, which identifies its line."""
    return line["when"]


@figure("respawn", each=moment_of)
def respawn(drawn: Figure, line: Line) -> None:
    axes = drawn.subplots()
    lines = line["lines"]
    bars(
        axes,
        ["+".join(name.removeprefix("server") for name in one["victims"]) for one in lines],
        {
            "first crash": ([one["healed_s"][0] for one in lines], BLUE),
            "second crash": ([one["healed_s"][1] for one in lines], ORANGE),
        },
        "{:.1f}",
    )
    axes.set_xlabel("trials, by the numbers of the two nodes")
    axes.set_ylabel("s until all keys had three copies")
    axes.set_title("Two of seven nodes are killed, the second when the first is replaced")
    axes.set_ylim(0, axes.get_ylim()[1] * 1.15)
    axes.legend(ncols=2, loc="upper center")


@figure("striping", size=(9.6, 3.4))
def striping(drawn: Figure, line: Line) -> None:
    rows = line["rows"]
    widths = sorted({row["width"] for row in rows})
    names = [f"{width}" for width in widths]

    def medians(what: str) -> list[float]:
        return [statistics.median(row[what] for row in rows if row["width"] == width) for width in widths]

    recovery, latency, risk = drawn.subplots(1, 3)
    bars(recovery, names, {"": (medians("healed_s"), BLUE)}, "{:.1f}")
    recovery.set_ylabel("s until all keys had two copies")
    recovery.set_title("recovery")
    calls = {"before": (medians("p99_before_ms"), GREY), "meanwhile": (medians("p99_during_ms"), BLUE)}
    bars(latency, names, calls, "{:.1f}")
    latency.set_ylabel("p99 of calls, ms")
    latency.set_title("client latency")
    latency.set_ylim(0, latency.get_ylim()[1] * 1.25)
    latency.legend(ncols=2, loc="upper center", fontsize=7)
    fatal = [100 * count / rows[0]["pairs"] for count in medians("fatal_pairs")]
    lost = [100 * part for part in medians("lost_part")]
    bars(risk, names, {"pairs that lose data": (fatal, RED), "keys that such a pair loses": (lost, GREY)}, "{:.0f}")
    risk.set_ylabel("%")
    risk.set_title("two simultaneous crashes")
    risk.set_ylim(0, risk.get_ylim()[1] * 1.25)
    risk.legend(loc="upper left", fontsize=7)
    for axes in (recovery, latency, risk):
        axes.set_xlabel("sources")
    drawn.suptitle(
        f"A node's copies spread over 1, 3 or 6 others: {line['nodes']} nodes, two copies of {line['keys']:,} keys",
        fontsize=10,
    )


@figure("acknowledgement", size=(8.4, 3.4))
def acknowledgement(drawn: Figure, line: Line) -> None:
    colours = {"all": BLUE, "primary": ORANGE}
    latency, losses = drawn.subplots(1, 2)
    distributions(latency, {f'ack="{ack}"': (line["curves"][ack], colour) for ack, colour in colours.items()})
    latency.set_ylabel("ms")
    latency.yaxis.set_major_formatter("{x:g}")
    latency.yaxis.set_minor_formatter("{x:g}")
    latency.set_title("single puts")
    names = {"killed": "killed", "cut_off": f"partitioned from backups\n{line['cut_ms']:g} ms before"}
    for group, series in enumerate(names):
        for place, (ack, colour) in enumerate(colours.items()):
            lost = [one["lost"] for one in line[series][ack]]
            spots = [group + 0.3 * place - 0.15 + 0.15 * (number / len(lost) - 0.5) for number in range(len(lost))]
            losses.scatter(spots, lost, s=12, color=colour, label=f'ack="{ack}"' if group == 0 else None)
    losses.set_xticks(range(len(names)), list(names.values()))
    losses.set_xlim(-0.5, len(names) - 0.5)
    losses.set_ylabel("acknowledged writes lost")
    losses.set_title(f"primary crashes, {line['deaths']} trials each")
    losses.legend(loc="upper left")


# --- elasticity -----------------------------------------------------------------------------------------------------


@figure("elasticity")
def elasticity(drawn: Figure, line: Line) -> None:
    axes = drawn.subplots()
    steps = [row for row in line["rows"] if "p99_ms" in row]
    names = [f"{row['step']}\n{row['took_s']:.1f} s" if "took_s" in row else row["step"] for row in steps]
    series = {"p99": ([row["p99_ms"] for row in steps], BLUE), "longest": ([row["longest_ms"] for row in steps], GREY)}
    bars(axes, names, series, "{:.1f}")
    axes.set_ylabel("latency of calls, ms")
    axes.set_title(f"Latency while nodes join and leave: 5 nodes, {line['keys']:,} keys")
    axes.legend()


SCALE_CURVES: Final = (
    ("The map after growing, kB", "at_once", "map_bytes", 1e3),
    ("Heartbeats, kB per second", "awake", "heard_bytes", 1e3),
    ("Sent by the manager to grow, MB", "at_once", "sent_bytes", 1e6),
    ("Manager CPU, ms per second", "awake", "manager_us", 1e3),
    ("Longest step while growing, ms", "in_turn", "longest_ms", 1),
    ("Node WAL written to grow, kB", "at_once", "logged_bytes", 1e3),
    ("Placement after a lost host, ms", "host", "plan_ms", 1),
    ("Failover of a silent host, ms", "host", "taken_over_ms", 1),
    ("Growing tenfold at once, s", "at_once", "took_ms", 1e3),
)
"""Title, part of the line, figure, divisor."""


@figure("scale", size=(8.4, 7.0), each=lambda line: line["nodes"])
def scale(drawn: Figure, line: Line) -> None:
    """Draw the manager's costs by cluster size. The axes are linear, so superlinear growth bends upwards."""
    lines = sorted(line["lines"], key=lambda one: one["nodes"])
    for axes, (title, part, name, divisor) in zip(drawn.subplots(3, 3).flat, SCALE_CURVES, strict=True):
        axes.plot([one["nodes"] for one in lines], [one[part][name] / divisor for one in lines], marker=".", color=BLUE)
        axes.set(title=title, xlabel="nodes", xlim=(0, None), ylim=(0, 1.1 * axes.get_ylim()[1]))


# --- throughput -----------------------------------------------------------------------------------------------------


SIDES: Final = {
    "zkv": ("zkv", BLUE),
    "floor": ("floor", GREY),
    "redis": ("Redis Cluster, redis-py", ORANGE),
    "memcached": ("memcached, pymemcache", GREEN),
    "manager-dict": ("multiprocessing dict", "#CC79A7"),
}
"""Side -> (label, colour). Other sides get the colours of `SPARE`."""
SPARE: Final = ("#56B4E9", "#F0E442", "#000000")
CLIENTS: Final = {
    "one": "one operation at a time",
    "pipelined": "pipelines",
    "batched": "batches",
    "asyncio": "asyncio",
}


ROUNDS: Final = {
    "gets": "one get at a time",
    "puts": "one put at a time",
    "many clients": "64 clients, one operation a message",
    "large gets": "gets of 1 MB",
    "large puts": "puts of 1 MB",
}


def copies(replicas: int) -> str:
    """Return the number of replicas in words."""
    return f"{replicas} replica{'s' * (replicas > 1)}"


def measured_of(line: Line) -> Hashable:
    """Return the configuration of a throughput comparison."""
    return (line["client"], line["processes"], line["replicas"]) if "client" in line else None


def round_of(line: Line) -> Hashable:
    """Return the configuration of a measurement of single operations."""
    return (line["figure"], line["replicas"]) if line.get("figure") in ROUNDS else None


def sides_of(lines: Iterable[Line]) -> dict[str, tuple[str, str]]:
    """Return the sides that these lines have: name -> (what it is called, colour)."""
    names = dict.fromkeys(name for line in lines for name in line["medians"])
    unknown = [name for name in names if name not in SIDES]
    spare = {name: (name, colour) for name, colour in zip(unknown, SPARE * len(unknown), strict=False)}
    return {name: SIDES.get(name) or spare[name] for name in [*SIDES, *unknown] if name in names}


def spread(line: Line, side: str) -> tuple[list[float], list[float]]:
    """Return the distances from a side's median to its lowest and highest run, as error bars take them."""
    runs, median = (line.get("ops_per_s") or line["mb_per_s"])[side], line["medians"][side]
    return [median - min(runs)], [max(runs) - median]


@figure("throughput", each=measured_of, part="operations", size=(11, 7.2))
def throughput(drawn: Figure, line: Line) -> None:
    """Draw bars for the smallest number of client processes that was measured."""
    fewest = min(one["processes"] for one in line["lines"])
    lines = [one for one in line["lines"] if one["processes"] == fewest]
    for axes, client in zip(drawn.subplots(2, 2).flat, CLIENTS, strict=True):
        found = {one["replicas"]: one for one in lines if one["client"] == client}
        sides = sides_of(found.values())
        width = 0.84 / max(1, len(sides))
        for number, (side, (label, colour)) in enumerate(sides.items()):
            for group, one in enumerate(found[replicas] for replicas in sorted(found)):
                if side not in one["medians"]:
                    continue
                place, rate = group + (number - (len(sides) - 1) / 2) * width, one["medians"][side]
                axes.bar(place, rate, width * 0.92, color=colour, label=label)
                axes.errorbar(place, rate, spread(one, side), color="black", linewidth=0.8, capsize=2)
                times = one["median_zkv_to"].get(side)
                text = f"{rate:,.0f}" if times is None else f"{rate:,.0f}; zkv {times:.2f} ×"
                axes.annotate(
                    text,
                    (place, rate + spread(one, side)[1][0]),
                    xytext=(0, 3),
                    textcoords="offset points",
                    rotation=90,
                    ha="center",
                    va="bottom",
                    fontsize=6,
                )
        axes.set_xticks(range(len(found)), [copies(replicas) for replicas in sorted(found)])
        axes.set_ylim(0, axes.get_ylim()[1] * 1.45)
        axes.yaxis.set_major_formatter("{x:,.0f}")
        axes.grid(visible=False, axis="x")
        axes.set_ylabel("ops/s")
        axes.set_title(CLIENTS[client])
    legend(drawn, sides_of(lines))
    drawn.suptitle(
        (
            f"Half puts, half gets on {line['nodes']} nodes; {fewest} client process{'es' * (fewest > 1)}; median and "
            f"range of {line['runs']} interleaved runs"
        ),
        fontsize=10,
    )


def legend(drawn: Figure, sides: dict[str, tuple[str, str]]) -> None:
    """Draw one legend for the whole figure, beside it."""
    from matplotlib.patches import Patch

    handles = [Patch(color=colour, label=label) for label, colour in sides.values()]
    drawn.legend(handles=handles, loc="outside right upper", fontsize=8)


@figure("throughput", each=measured_of, part="operations", size=(11, 9.6))
def throughput_processes(drawn: Figure, line: Line) -> None:
    lines = line["lines"]
    sides = sides_of(lines)
    counts = sorted({one["replicas"] for one in lines})
    grid = drawn.subplots(len(CLIENTS), len(counts), sharex=True, sharey="row", squeeze=False)
    for row, client in zip(grid, CLIENTS, strict=True):
        for axes, replicas in zip(row, counts, strict=True):
            of_here = [one for one in lines if (one["client"], one["replicas"]) == (client, replicas)]
            for side, (_, colour) in sides.items():
                points = sorted((one["processes"], one) for one in of_here if side in one["medians"])
                if not points:
                    continue
                reach = [spread(one, side) for _, one in points]
                axes.errorbar(
                    [count for count, _ in points],
                    [one["medians"][side] for _, one in points],
                    [[below for (below,), _ in reach], [above for _, (above,) in reach]],
                    color=colour,
                    marker=".",
                    linewidth=1,
                    elinewidth=0.8,
                    capsize=2,
                )
            axes.set_yscale("log")
            axes.set_title(f"{CLIENTS[client]}, {copies(replicas)}", fontsize=8)
        row[0].set_ylabel("ops/s")
    processes = sorted({one["processes"] for one in lines})
    for axes in grid[-1]:
        axes.set_xscale("log", base=2)
        axes.set_xticks(processes, [f"{count}" for count in processes])
        axes.set_xlabel("client processes")
    legend(drawn, sides)
    drawn.suptitle(f"Half puts, half gets on {line['nodes']} nodes, on {line['machine']['cpus']} cores", fontsize=10)


@figure("throughput", each=round_of, part="rounds", size=(8.4, 4.8))
def throughput_rounds(drawn: Figure, line: Line) -> None:
    """Draw the ratios of zkv to the other sides, for single operations and large values."""
    axes = drawn.subplots()
    lines = sorted(line["lines"], key=lambda one: (list(ROUNDS).index(one["figure"]), one["replicas"]))
    sides = {name: look for name, look in sides_of(lines).items() if name != "zkv"}
    height = 0.8 / max(1, len(sides))
    for group, one in enumerate(lines):
        for number, (side, (_, colour)) in enumerate(sides.items()):
            if side not in one["median_zkv_to"]:
                continue
            place = group + (number - (len(sides) - 1) / 2) * height
            times, runs = one["median_zkv_to"][side], one["zkv_to"][side]
            axes.barh(place, times, height * 0.9, color=colour)
            axes.errorbar(
                times, place, xerr=[[times - min(runs)], [max(runs) - times]], color="black", linewidth=0.8, capsize=2
            )
            axes.annotate(
                f"{times:.2f}", (max(runs), place), xytext=(3, 0), textcoords="offset points", va="center", fontsize=7
            )
            if side in (one.get("asked") or {}):
                asked = one["asked"][side]
                axes.plot([asked, asked], [place - height / 2, place + height / 2], color=RED, linewidth=1.5)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_yticks(range(len(lines)), [f"{ROUNDS[one['figure']]}, {copies(one['replicas'])}" for one in lines])
    axes.invert_yaxis()
    axes.grid(visible=False, axis="y")
    axes.set_xlabel("zkv's rate relative to each side (red: target)")
    legend(drawn, sides)


# --- stress ---------------------------------------------------------------------------------------------------------


def load_of(line: Line) -> Hashable:
    """Return the configuration of a stress run: its rates, its TTL and whether it had churn."""
    settings = line["settings"]
    return settings["get_qps"], settings["set_qps"], settings["ttl_s"], line["churn"] is not None


@figure("stress", each=load_of, size=(8.4, 3.8))
def stress(drawn: Figure, line: Line) -> None:
    for axes, (kind, title) in zip(drawn.subplots(1, 2, sharey=True), (("get", "gets"), ("put", "sets")), strict=True):
        curves = {}
        for one, colour in zip(line["lines"], (BLUE, ORANGE, GREEN, "#CC79A7", "#56B4E9"), strict=False):
            settings = one["settings"]
            churn = ", with churn" if one["churn"] else ""
            label = f"{settings['get_qps']:g} + {settings['set_qps']:g} a second, TTL {settings['ttl_s']:g} s{churn}"
            if kind in one["kinds"]:
                curves[label] = one["kinds"][kind]["curve_ms"], colour
        distributions(axes, curves)
        axes.legend(fontsize=7)
        axes.set_title(title)
    drawn.suptitle("Latency of gets and sets at a steady rate", fontsize=10)


# --- latency, balancing, retries ------------------------------------------------------------------------------------


@figure("latency", size=(8.4, 3.6))
def latency(drawn: Figure, line: Line) -> None:
    by_load, by_size = drawn.subplots(1, 2, sharey=True)
    for axes, rows, places in (
        (by_load, line["loads"], [100 * one["part"] for one in line["loads"]]),
        (by_size, line["sizes"], [one["bytes"] for one in line["sizes"]]),
    ):
        for kind, colour in (("get", BLUE), ("put", ORANGE)):
            for name, style in (("p99", "-"), ("p50", ":")):
                figures = [one[kind][f"{name}_ms"] for one in rows]
                axes.plot(places, figures, style, marker=".", color=colour, label=f"{kind}s, {name}")
    by_load.set_yscale("log")
    by_load.yaxis.set_major_formatter("{x:g}")
    by_load.set_ylabel("ms, from when it was due")
    by_load.set_xlabel(f"load, % of {line['full_per_s']:,} operations per second")
    by_load.legend(ncols=2, fontsize=8)
    by_load.set_title("By load; values of 100 B")
    by_size.set_xscale("log")
    by_size.set_xticks([one["bytes"] for one in line["sizes"]], [one["size"] for one in line["sizes"]], fontsize=8)
    by_size.minorticks_off()
    by_size.set_xlabel("value")
    by_size.set_title("By size; little load")


@figure("balancing", size=(8.4, 4.8))
def balancing(drawn: Figure, line: Line) -> None:
    ways = {
        "random": ("random", GREY),
        "capacity": ("random, by capacity", "#56B4E9"),
        "sticky": ("sticky", ORANGE),
        "zkv": ("zkv", BLUE),
        "zkv_hedged": ("zkv, hedged", GREEN),
    }
    states = list(line["medians"]["zkv"])
    groups = ["all healthy" if state == "healthy" else f"one {state}" for state in states]
    above, below = drawn.subplots(2, sharex=True)
    for axes, name, unit in ((above, "reads_per_s", 1000), (below, "p99_ms", 1)):
        values = {way: [line["medians"][way][state][name] / unit for state in states] for way in ways}
        bars(axes, groups, {label: (values[way], colour) for way, (label, colour) in ways.items()}, "{:.1f}")
    above.set_ylabel("thousand reads per second")
    above.set_title("Reads from any of three replicas, by how the client chooses one")
    above.set_ylim(top=1.25 * above.get_ylim()[1])
    above.legend(ncols=len(ways), loc="upper center", fontsize=8)
    below.set_ylabel("p99, ms")


@figure("retries", size=(10, 5))
def retries(drawn: Figure, line: Line) -> None:
    ways = {"at_once": ("at once", RED), "pauses": ("backoff", ORANGE), "budget": ("backoff and budget", BLUE)}
    rules = {
        "in_order": "in order of arrival",
        "new_first": "new requests first",
        "late_counts": "in order; late replies count",
        "both": "new first; late replies count",
    }
    above, below = drawn.subplots(2, len(rules), sharex="row", sharey="row", height_ratios=(3, 2))
    for (rule, title), part, tries in zip(rules.items(), above, below, strict=True):
        for name, (label, colour) in ways.items():
            part.plot([100 * one for one in line["found"][name][rule]["fast_parts"]], color=colour, label=label)
        part.axvspan(line["still_from_s"], line["still_from_s"] + line["still_s"], color=GREY, alpha=0.3, linewidth=0)
        part.set_title(title, fontsize=9)
        part.set_xlabel("s (simulated)")
        found = [line["found"][name][rule]["tries_per_request"] for name in ways]
        drawn_bars = tries.barh(range(len(ways)), found, color=[colour for _, colour in ways.values()])
        tries.bar_label(drawn_bars, [f"{one:.1f}" for one in found], fontsize=8, padding=2)
        tries.set_xlim(right=9)
        tries.set_yticks(range(len(ways)), [label for label, _ in ways.values()])
        tries.grid(visible=False, axis="y")
        tries.set_xlabel("attempts per request")
    below[0].invert_yaxis()
    above[0].set_ylabel("answered on first attempt, %")
    above[1].legend(title="retry policy", fontsize=8, title_fontsize=8, loc="lower center")
    drawn.suptitle(f"Queueing model: load {line['load']:.0%}, one of three nodes stalls (grey)", fontsize=10)


# --- drawing --------------------------------------------------------------------------------------------------------


def drawn_of(name: str) -> tuple[Figure, Line] | None:
    """Draw a figure. Return it with its result line, or None if there are no results."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    drawing = DRAWINGS[name]
    line = newest(drawing.experiment, drawing.each, **drawing.where)
    if line is None:
        return None
    with mpl.rc_context(STYLE):
        drawn = Figure(figsize=drawing.size, layout="constrained")
        drawing.draw(drawn, line)
        about = f"{line['command']}, {line['when'][:10]}, commit {line['commit']}"
        quick = "quick run · " if line.get("quick") else ""
        drawn.supxlabel(quick + about, fontsize=6, color=RED if quick else GREY, ha="right", x=0.99)
    return drawn, line


def left_out(name: str) -> str:
    """Return the message for a figure that has no results."""
    return f"{name}: skipped, no matching line in results/{DRAWINGS[name].experiment}.jsonl"


def draw(name: str) -> str:
    """Draw a figure into its files. Return a line to print about it."""
    import matplotlib as mpl

    found = drawn_of(name)
    if found is None:
        return left_out(name)
    drawn, line = found
    with mpl.rc_context(STYLE):
        drawn.savefig(FIGURES / f"{name}.png")
        drawn.savefig(FIGURES / f"{name}.svg", metadata={"Date": None})
    return f"{name}: {'of a quick run, ' * bool(line.get('quick'))}{line['when']}"


# --- for notebooks --------------------------------------------------------------------------------------------------


class Image(NamedTuple):
    """A figure that a notebook shows if it is the value of a cell."""

    png: bytes

    def __repr__(self) -> str:
        return "a figure"

    def _repr_png_(self) -> bytes:
        return self.png


class Text(str):
    """Text that a notebook shows as it is."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def image(name: str) -> Image | Text:
    """Return a figure drawn from the current results/; no file is written."""
    import matplotlib as mpl

    found = drawn_of(name)
    if found is None:
        return Text(left_out(name))
    with mpl.rc_context(STYLE | {"figure.dpi": 100}):
        file = io.BytesIO()
        found[0].savefig(file, format="png", dpi=100)
    return Image(file.getvalue())


def table(rows: Iterable[Sequence[object]]) -> Text:
    """Format a table as text. The first row is the header."""
    cells = [[f"{cell:,.4g}" if isinstance(cell, float) else f"{cell}" for cell in row] for row in rows]
    if len(cells) < 2:
        return Text("not measured yet")
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return Text("\n".join("  ".join((row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:]))) for row in cells))


# --- the command ----------------------------------------------------------------------------------------------------


@click.command(help=__doc__)
@click.argument("names", nargs=-1)
@click.option("--list", "listed", is_flag=True, help="List the figures without drawing them.")
def main(names: tuple[str, ...], listed: bool) -> None:
    unknown = sorted(set(names) - set(DRAWINGS))
    if unknown:
        raise click.UsageError(f"unknown figure {unknown[0]!r}; choose from: {', '.join(DRAWINGS)}")
    if listed:
        click.echo("\n".join(DRAWINGS))
        return
    try:
        import matplotlib  # noqa: F401 - whether it is there
    except ImportError:
        sys.exit("figures need matplotlib: pip install '.[experiments]', or `make figures`, which does that")
    FIGURES.mkdir(parents=True, exist_ok=True)
    try:
        for name in names or DRAWINGS:
            click.echo(draw(name))
    except Damaged as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
