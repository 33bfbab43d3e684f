"""Summarise the outcomes of many seeds."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Final

import click

from tests.simulator.checks.in_step import NODE_STEPS, QUIET_STEPS
from tests.simulator.checks.rule_coverage import RULE_COUNTERS, exercised_rules
from tests.simulator.faults.injector import FAULTS
from tests.simulator.seeds import SeedOutcome

HOUR_MS: Final = 3_600_000


def summary(outcomes: Iterable[SeedOutcome]) -> dict[str, Any]:
    """Consume the outcomes and return the summary as a dict for JSON."""
    began_s = time.monotonic()
    counters: Counter[str] = Counter()
    failed: list[int] = []
    done = operations = 0
    virtual_ms = 0.0
    for outcome in outcomes:
        done += 1
        counters.update(outcome.counters)
        operations += outcome.operations
        virtual_ms += outcome.virtual_ms
        if outcome.failure is not None:
            failed.append(outcome.seed)
    rules = exercised_rules(counters)
    return {
        "seeds": done,
        "simulated_hours": round(virtual_ms / HOUR_MS, 2),
        "operations": operations,
        "node_steps": counters[NODE_STEPS],
        "quiet_steps": counters[QUIET_STEPS],
        "violations": len(failed),
        "failed_seeds": failed,
        "seconds": round(time.monotonic() - began_s),
        "faults": {kind: counters[kind] for kind in FAULTS},
        "rules": rules,
        "rules_not_exercised": [rule for rule in RULE_COUNTERS if rule not in rules],
        "fired": dict(sorted(counters.items())),
    }


def print_summary(figures: dict[str, Any], missing: Sequence[str]) -> None:
    """Print the summary as text, starting with the verdict."""
    broken = figures["violations"]
    click.echo(f"{broken} VIOLATIONS: some seeds failed" if broken else "0 violations: all checks passed")
    for kind in missing:
        click.echo(f"required event never occurred: {kind}")
    if figures["seeds"] > 1:
        faults = ", ".join(f"{kind} {number:,}" for kind, number in figures["faults"].items() if number)
        click.echo(f"faults: {faults or 'none in the cluster'}")
        left = figures["rules_not_exercised"]
        but = f" (not exercised: {', '.join(map(str, left))})" if left else ""
        click.echo(f"rules exercised: {len(figures['rules'])} of {len(RULE_COUNTERS)}{but}")
        quiet = figures["quiet_steps"]
        steps = figures["node_steps"]
        if steps:  # failed seeds and those of --bulk count none
            click.echo(f"quiet steps: {quiet:,} of {steps:,} steps of nodes ({quiet / steps:.1%})")
    counts = ", ".join(f"{kind} {number}" for kind, number in figures["fired"].items())
    click.echo(
        f"{figures['seeds']} seeds, {figures['simulated_hours']} simulated hours, {figures['operations']} operations, "
        f"{figures['violations']} violations, {figures['seconds']} s; counters: {counts}"
    )
