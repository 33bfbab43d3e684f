"""Check the report's statements that interpret a measurement, such as "both rates fall as replicas are added".

A new measurement changes the report's numbers but not its sentences. Each check here quotes one statement, and
report.py refuses to write the report if the results contradict it. A statement that noise could reverse should be
replaced by the numbers themselves.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import pairwise
from typing import Any, Final, NamedTuple

from experiments.benchmarks_page import DEFAULT_CLUSTER, is_faster
from experiments.report_values import THROUGHPUT_CLIENTS, Records

Check = Callable[[Records], bool]

CLOSE_HIT_RATE: Final = 0.02
"""The largest difference between two hit rates that the report calls close."""
EVEN_BALANCE: Final = 0.02
"""The largest difference between two fullest nodes, as a fraction of the mean, that the report calls equally even."""
FAR: Final = 5
"""The smallest ratio that the report calls far more."""


class Claim(NamedTuple):
    """A statement of the report."""

    experiment: str
    words: str
    """A quotation from docs/tools/report/."""
    holds: Check


CLAIMS: Final[list[Claim]] = []


def claim(experiment: str, words: str) -> Callable[[Check], Check]:
    """Register a function that tells whether the records of an experiment support these words."""

    def register(holds: Check) -> Check:
        CLAIMS.append(Claim(experiment, words, holds))
        return holds

    return register


def _is_rising(values: Iterable[float]) -> bool:
    return all(low < high for low, high in pairwise(values))


@claim("failover", "The kill causes the shortest dip of the three faults")
def _kill_is_shortest(records: Records) -> bool:
    longest_ms = {event["what"]: event["longest_ms"] for event in records[-1]["events"]}
    return bool(longest_ms["kill"] < min(longest_ms["pause"], longest_ms["partition"]))


# --- speed ------------------------------------------------------------------------------------------------------------


def _by_replicas(records: Records, client: str) -> list[dict[str, Any]]:
    lines = [line for line in records if line["client"] == client]
    return sorted(lines, key=lambda line: line["replicas"])


def _rates(records: Records, client: str) -> list[float]:
    return [line["per_s"] for line in _by_replicas(records, client)]


@claim("throughput", "Both rates are highest with one replica")
def _one_replica_is_fastest(records: Records) -> bool:
    return all(_rates(records, client)[0] == max(_rates(records, client)) for client in THROUGHPUT_CLIENTS)


@claim("throughput", "batching matters far more than the number of replicas")
def _batching_matters_more(records: Records) -> bool:
    return min(_rates(records, "batched")) > FAR * max(_rates(records, "single"))


@claim("throughput", "the nodes' CPU time grows with the replicas")
def _nodes_work_more(records: Records) -> bool:
    return _is_rising(line["cpu_us"]["nodes"] for line in _by_replicas(records, "single"))


@claim("throughput", "The first additional replicas cost the most")
def _first_additional_replicas_cost_most(records: Records) -> bool:
    with_1, with_3, with_5 = _rates(records, "single")
    return with_1 / with_3 > with_3 / with_5


@claim("throughput", "five replicas need fewer batch messages than three")
def _five_replicas_need_fewer_messages(records: Records) -> bool:
    _, three, five = (line["groups"] * (line["replicas"] - 1) for line in _by_replicas(records, "batched"))
    return bool(five < three)


@claim("floor", "The extra time pays for everything in the list")
def _bare_store_is_faster(records: Records) -> bool:
    return all(is_faster("bare, TCP", "zkv", line["per_s"]) for line in records)


@claim("floor", "The bare store is slower on ZeroMQ than on TCP")
def _zeromq_is_slower(records: Records) -> bool:
    return all(is_faster("bare, TCP", "bare, ZeroMQ", line["per_s"]) for line in records)


@claim("peers", "On a fast disk, single calls are slower than with Redis")
def _redis_is_faster(records: Records) -> bool:
    lines = [line for line in records if line["callers"] == "one" and not line["slow_sync"]]
    return all(is_faster("Redis", DEFAULT_CLUSTER, line["per_s"]) for line in lines)


@claim("balance", "Sequential keys spread as evenly as random ones")
def _sequential_keys_are_even(records: Records) -> bool:
    kinds = records[-1]["kinds"]
    return bool(kinds["sequential"]["max_to_mean"] - kinds["uuid"]["max_to_mean"] < EVEN_BALANCE)


@claim("latency", "Latency rises well below that rate")
def _latency_rises_with_load(records: Records) -> bool:
    loads = records[-1]["loads"]
    return all(loads[0][kind]["p50_ms"] < loads[-1][kind]["p50_ms"] for kind in ("get", "put"))


@claim("latency", "The median put is slower than the median get")
def _put_is_slower(records: Records) -> bool:
    return all(load["put"]["p50_ms"] > load["get"]["p50_ms"] for load in records[-1]["loads"])


@claim("latency", "Latency grows far more slowly than the size of the value")
def _latency_grows_slowly(records: Records) -> bool:
    small, *_, large = records[-1]["sizes"]
    growth = max(large[kind]["p50_ms"] / small[kind]["p50_ms"] for kind in ("get", "put"))
    return bool(FAR * growth < large["bytes"] / small["bytes"])


# --- design questions -------------------------------------------------------------------------------------------------


def _cleanup(records: Records, method: str, field: str) -> list[float]:
    """Return a figure of the run with the most keys, for each write rate in ascending order."""
    rows = sorted(records[-1]["rows"], key=lambda row: row["writes_per_s"])
    keys = max(row["keys"] for row in rows)
    return [row[field] for row in rows if row["keys"] == keys and row["way"] == method]


@claim("cleanup", "a scan pauses the node longer than the wheel does, at every write rate")
def _scan_pauses_longer(records: Records) -> bool:
    pauses_ms = zip(_cleanup(records, "scan", "longest_ms"), _cleanup(records, "wheel", "longest_ms"), strict=True)
    return all(scan_ms > wheel_ms for scan_ms, wheel_ms in pauses_ms)


@claim("cleanup", "at the highest rate it exceeds that of the scan")
def _wheel_works_more(records: Records) -> bool:
    return _cleanup(records, "wheel", "busy_ms_per_s")[-1] > _cleanup(records, "scan", "busy_ms_per_s")[-1]


def _retries(records: Records, variant: str) -> dict[str, dict[str, Any]]:
    return {policy: variants[variant] for policy, variants in records[-1]["found"].items()}


@claim("retries", "falls to zero for a while")
def _no_answer_is_fast(records: Records) -> bool:
    return bool(min(_retries(records, "late_counts")["budget"]["fast_parts"]) == 0)


@claim("retries", "every policy answers all requests before their deadline")
def _late_replies_answer_all(records: Records) -> bool:
    return all(run["answered_part"] == 1 for run in _retries(records, "late_counts").values())


@claim("retries", "Only the clients with a budget recover")
def _only_budget_recovers(records: Records) -> bool:
    runs = [*_retries(records, "in_order").items(), *_retries(records, "late_counts").items()]
    return all((run["recovered_s"] is not None) == (policy == "budget") for policy, run in runs)


@claim("retries", "every policy recovers, and fewer requests are slow")
def _retries_last_recovers(records: Records) -> bool:
    runs = [*_retries(records, "new_first").values(), *_retries(records, "both").values()]
    if any(run["recovered_s"] is None for run in runs):
        return False
    fast_with_zkv = sum(_retries(records, "late_counts")["budget"]["fast_parts"])
    return all(sum(run["fast_parts"]) > fast_with_zkv for run in runs)


@claim("memory", "comes close to exact LRU in every workload")
def _clock_is_close(records: Records) -> bool:
    return all(row["exact_lru"] - row["zkv"] < CLOSE_HIT_RATE for row in records[-1]["rows"])


@claim("memory", "The amount of memory and the skew of the workload matter more than the policy")
def _workload_matters_more(records: Records) -> bool:
    rows = records[-1]["rows"]
    between_policies = max(row["exact_lru"] - row["random"] for row in rows)
    hit_rates = sorted(row["zkv"] for row in rows)
    return all(high - low > between_policies for low, high in pairwise(hit_rates))


@claim("striping", "a larger width raises the probability of losing data but reduces the amount lost")
def _width_trades_risk_for_amount(records: Records) -> bool:
    by_width = {row["width"]: row for row in records[-1]["rows"]}
    rows = [by_width[width] for width in sorted(by_width)]
    return _is_rising(row["fatal_pairs"] for row in rows) and _is_rising(row["lost_part"] for row in reversed(rows))


@claim("respawn", "Most of the recovery follows the second crash")
def _recovery_follows_second_crash(records: Records) -> bool:
    return all(trial["healed_s"] > 2 * trial["second_crash_s"] for trial in records if trial["interrupted_shards"])


@claim("acknowledgement", "A crash alone loses few")
def _crash_loses_few(records: Records) -> bool:
    killed, cut_off = (sum(trial["lost"] for trial in records[-1][fault]["primary"]) for fault in ("killed", "cut_off"))
    return bool(FAR * killed < cut_off)


# --- evidence ---------------------------------------------------------------------------------------------------------


def _withholding(records: Records) -> dict[str, Any]:
    (found,) = (line["withholding"] for line in records if line["withholding"])
    return dict(found)


@claim("stress", "No request failed while its shard had a node, and none succeeded while it had none")
def _requests_fail_only_without_nodes(records: Records) -> bool:
    found = _withholding(records)
    return bool(found["wrongly_failed"] == found["wrongly_served"] == 0)


@claim("stress", "the shards still had their data")
def _withheld_shards_keep_their_data(records: Records) -> bool:
    return _withholding(records)["kept"] > 0 and not any(line["wrong"] for line in records)
