"""`zkv admin namespace`: show the size of each namespace, and give it a quota or an eviction policy of its own."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import click

from zkv.cli.common.admin_context import admin_options, open_admin_link, reporting_change, slow_admin_options
from zkv.cli.common.options import EXIT_TIMED_OUT, CommandFailure, CommandGroup, confirm_loss, yes_option
from zkv.cli.common.output import echo
from zkv.cli.common.partial_work import print_result
from zkv.core.locations import checked_namespace
from zkv.core.quotas import EVICTIONS, Policy, describe_policy, describe_quota
from zkv.core.text import one_line
from zkv.text.render import as_json, byte_count, table
from zkv.text.top import NO_NAMESPACE, coverage_warnings, policy_cells

EPILOG: Final = """\
A quota limits the bytes of one replica of a namespace, in memory and on disk. At its quota, a namespace evicts its own
keys or refuses writes, according to its eviction policy. A policy applies to exactly one name, so a quota for redis
does not limit redis.1. The smallest quota is 16KiB, and at most 256 namespaces can have a policy. If the cluster has a
secret, these commands need its member secret.

Examples:

  zkv admin namespace list
  zkv admin namespace set cache --quota 2GiB --eviction lru
  zkv admin namespace set orders --eviction none                    never evict its keys
  zkv admin namespace set cache --quota none --eviction cluster     remove both
"""


@click.group(cls=CommandGroup, epilog=EPILOG)
def namespace() -> None:
    """Show the namespaces, and limit the memory of each."""


@namespace.command("list")
@admin_options
def list_(manager: str | None, timeout: float, json_: bool) -> None:
    """Print the keys, size, quota and eviction policy of each namespace."""
    from zkv.runtime.client.admin_namespaces import NamespaceAdmin

    with open_admin_link(manager, timeout) as link:
        listing = NamespaceAdmin(link, timeout).listing()
    if json_:
        echo(as_json(listing))
    else:
        rows = [
            (one_line(row["name"] or NO_NAMESPACE), f"{row['keys']:,}", byte_count(row["bytes"]), *policy_cells(row))
            for row in listing["namespaces"]
        ]
        echo(table(("namespace", "keys", "size", "quota", "eviction"), rows) if rows else "no keys and no policies")
        echo(f"Sizes are of one replica. The cluster's eviction policy is {listing['eviction']}.")
        if not listing["is_exact"]:
            echo("The figures of namespaces without a policy are estimated from a sample.")
    names = [row["name"] for row in listing["namespaces"]]
    for warning in (*coverage_warnings(listing), *shared_shard_warnings(names, listing["shards"])):
        echo(f"Warning: {warning}", err=True)


def shared_shard_warnings(names: list[str], shards: int) -> list[str]:
    """Return a warning for each shard to which different names in braces hash."""
    from zkv.core.shardmap import shard_of_namespace

    tags: dict[int, set[str]] = {}
    for name in names:
        shard = shard_of_namespace(name, shards)
        if shard is not None:
            tags.setdefault(shard, set()).add(one_line(name.partition("}")[0] + "}"))
    return [
        f"{' and '.join(sorted(sharing))} are in the same shard ({shard}), so they always have the same nodes"
        for shard, sharing in sorted(tags.items())
        if len(sharing) > 1 and shards > 1
    ]


@namespace.command(
    "set",
    epilog="""\
An option that you omit keeps its value. The command returns when all nodes that are up have applied the change. If one
of them has not done so within the timeout, the exit status is 4. The command asks before it sets a policy under which
the namespace would be over its quota.

Examples:

  zkv admin namespace set cache --quota 2GiB --eviction lru
  zkv admin namespace set '{redis}' --quota 512MiB --yes
""",
)
@click.argument("name")
@click.option("--quota", metavar="SIZE", help="Limit on one replica of the namespace, such as 2GiB; none removes it.")
@click.option(
    "--eviction",
    type=click.Choice((*EVICTIONS, "cluster")),
    help=(
        "What happens at the quota, and on a full node. none: refuse the write; lru: evict the least recently used "
        "keys; ttl: evict the keys that expire soonest; cluster: follow the cluster's setting."
    ),
)
@yes_option
@slow_admin_options
def set_(
    manager: str | None, timeout: float, json_: bool, yes: bool, name: str, quota: str | None, eviction: str | None
) -> None:
    """Set the quota or the eviction policy of a namespace."""
    from zkv.runtime.client.admin_namespaces import NamespaceAdmin, policy_changes

    checked_namespace(name)
    changes = policy_changes(quota, eviction)
    if not changes:
        raise click.UsageError("give --quota, --eviction or both")
    with open_admin_link(manager, timeout) as link:
        namespaces = NamespaceAdmin(link, timeout)
        old = namespaces.policy_of(name)
        new = old._replace(**changes)
        if not yes and _is_stricter(old, new):
            warning = _warning_about(name, new, namespaces.listing())
            if warning:
                confirm_loss(f"set it although {warning}", yes=yes, json_=json_)
        with reporting_change(1, "policy", "changed", json_):
            unconfirmed = namespaces.change(name, changes)
        lagging = namespaces.still_up(unconfirmed)
    fields = {"name": name, **new._asdict(), "unconfirmed": unconfirmed}
    print_result(as_json(fields) if json_ else f"the namespace {name} has {describe_policy(new)}")
    problem = f"the change is stored, but {', '.join(unconfirmed)} did not confirm it"
    if lagging:
        raise CommandFailure(f"{problem} within {timeout:g} s: repeat the command to wait again", EXIT_TIMED_OUT)
    if unconfirmed:
        echo(f"Warning: {problem} yet", err=True)


def _is_stricter(old: Policy, new: Policy) -> bool:
    """Return whether a change may make a namespace lose keys or refuse writes."""
    if new.quota_bytes is None:
        return False
    is_lower = old.quota_bytes is None or new.quota_bytes < old.quota_bytes
    return is_lower or new.eviction not in (old.eviction, "none")


def _warning_about(name: str, policy: Policy, listing: Mapping[str, Any]) -> str | None:
    """Return what a policy with a quota would do to the present keys of a namespace, or None if they fit."""
    assert policy.quota_bytes is not None
    size = next((row["bytes"] for row in listing["namespaces"] if row["name"] == name), 0)
    evicts = (policy.eviction or listing["eviction"]) != "none"
    quota = describe_quota(policy.quota_bytes)
    if size > policy.quota_bytes:
        result = "evict keys" if evicts else "refuse writes"
        return f"the namespace {name} holds {byte_count(size)}, and would {result} under a quota of {quota}"
    if evicts and listing["counted_shards"] < listing["shards"]:
        return f"not all shards could be counted, so the namespace {name} may evict keys under a quota of {quota}"
    return None
