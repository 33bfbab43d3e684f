"""`zkv admin set`: show or change the settings that can change while the cluster runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from zkv.cli.common.admin_context import open_admin_link, reporting_change, slow_admin_options
from zkv.cli.common.options import Command, Size, confirm_loss, yes_option
from zkv.cli.common.output import echo
from zkv.cli.common.partial_work import print_result
from zkv.core.node.memory.memory_limit import WRITE_THRESHOLD
from zkv.core.settings import LIVE, MIN_MEMORY_BYTES, ClusterSettings, Setting, settings_of
from zkv.core.units import exact_size
from zkv.errors import TimedOut
from zkv.text.render import as_json, byte_count, counted

if TYPE_CHECKING:
    from zkv.runtime.client.admin_link import AdminLink

_SETTINGS: Final = {setting.name: setting for setting in settings_of(ClusterSettings) if setting.name in LIVE}

NodeStatus = Mapping[str, Any]


def _live_options(command: Any) -> Any:
    """Add an option for each `LIVE` setting. They read no environment variables, which describe a start."""
    for setting in reversed(_SETTINGS.values()):
        command = click.option(setting.flag, setting.name, type=_type_of(setting), help=setting.help)(command)
    return command


def _type_of(setting: Setting) -> click.ParamType[Any]:
    if setting.choices:
        return click.Choice(setting.choices)
    return Size() if setting.unit == "bytes" else click.INT


@click.command(
    "set",
    cls=Command,
    epilog="""\
The manager stores the new values, so the next start keeps them. The command returns when all nodes that are up have
applied them. Replicas are then added or dropped in the background, and `zkv status` shows the progress. While new
replicas are being filled, a write needs no more replicas than it did before.

The command asks before it lowers --replicas or --min-in-sync, before it lowers the memory limit below what a node
holds, and before it turns on eviction for a namespace that is over its quota.

Examples:

  zkv admin set                                      show the current values
  zkv admin set --memory-limit 2GiB
  zkv admin set --memory-limit 512MiB --eviction lru --yes
  zkv admin set --replicas 3                         keep three replicas of each key; needs three nodes
  zkv admin set --min-in-sync 1                      accept writes that only one replica has
  zkv admin set --joint-shards never                 let every node serve a part of the keys
""",
)
@_live_options
@yes_option
@slow_admin_options
def set_settings(manager: str | None, timeout: float, json_: bool, yes: bool, **options: Any) -> None:
    """Change the replicas, the memory limit, the eviction policy or the joint shards of a running cluster.

    To limit one namespace, use `zkv admin namespace set`.
    """
    changes = {name: value for name, value in options.items() if value is not None}
    with open_admin_link(manager, timeout) as link:
        old = link.settings()
        new = old.unresolved().settled().amended(changes).resolved() if changes else old
        nodes = _nodes_up(link)
        if changes:
            _confirm_fewer_replicas(old.settled().resolved(), new, changes, yes=yes, json_=json_)
            _confirm_lower_limit(old, new, nodes, yes=yes, json_=json_)
            if new.eviction not in (old.eviction, "none"):
                _confirm_eviction(link.status(), yes=yes, json_=json_)
            with reporting_change(len(changes), "setting", "changed", json_):
                new = new.amended(link.change_settings(changes))
            nodes = _wait_for_nodes(link, timeout)
    values = {name: getattr(new, name) for name in LIVE}
    own_limits = {node["name"]: node["own_limit_bytes"] for node in nodes if node["own_limit_bytes"] is not None}
    show = print_result if changes else echo
    if json_:
        # The list is always empty, because the command fails if a node does not confirm the change.
        show(as_json({"settings": values, "own_limits": own_limits, "unconfirmed": []}))
        return
    words = [f"--memory-limit {exact_size(new.memory_limit_bytes)}", f"--eviction {new.eviction}"]
    if "replicas" in changes or not changes:
        words.append(f"--replicas {new.replicas}")
    if "replicas" in changes or "min_in_sync" in changes or not changes:
        words.append(f"--min-in-sync {new.min_in_sync}")
    if "joint_shards" in changes or not changes:
        words.append(f"--joint-shards {new.joint_shards}")
    show(" ".join(words))
    if new.replicas > old.replicas:
        echo("The new replicas are being filled in the background; `zkv status` shows the progress.")
    for name, limit in own_limits.items():
        echo(f"{name} keeps the memory limit with which it was started: {exact_size(limit) if limit else 'none'}")


def _nodes_up(link: AdminLink) -> Sequence[NodeStatus]:
    return [node for node in link.status()["nodes"] if node["state"] == "up"]


def _confirm_fewer_replicas(
    old: ClusterSettings, new: ClusterSettings, changes: Mapping[str, Any], *, yes: bool, json_: bool
) -> None:
    """Ask before keys or writes get fewer replicas. Raises UsageError if nobody can be asked."""
    if new.replicas < old.replicas:
        action = f"delete replicas, and keep only {new.replicas} of the {old.replicas} that each key has"
        confirm_loss(action, yes=yes, json_=json_)
    elif "min_in_sync" in changes and new.min_in_sync < old.min_in_sync:
        action = (
            f"acknowledge writes that are on only {counted(new.min_in_sync, 'replica')}, instead of {old.min_in_sync}"
        )
        confirm_loss(action, yes=yes, json_=json_)


def _confirm_lower_limit(
    old: ClusterSettings, new: ClusterSettings, nodes: Sequence[NodeStatus], *, yes: bool, json_: bool
) -> None:
    """Ask before a new limit leaves a node with more than it may hold. Raises UsageError if nobody can be asked."""
    limit = new.memory_limit_bytes
    if limit < MIN_MEMORY_BYTES or 0 < old.memory_limit_bytes <= limit:  # the manager refuses a tiny limit
        return
    # Values that overflow to disk need not be evicted.
    used = {node["name"]: node["bytes"] - node["loose_bytes"] for node in nodes if node["own_limit_bytes"] is None}
    if not used or max(used.values()) <= WRITE_THRESHOLD * limit:
        return
    name = max(used, key=used.__getitem__)
    result = "refuse writes" if new.eviction == "none" else "evict keys"
    warning = f"{name} holds {byte_count(used[name])}, and would {result} under a limit of {exact_size(limit)}"
    confirm_loss(f"set it although {warning}", yes=yes, json_=json_)


def _confirm_eviction(status: Mapping[str, Any], *, yes: bool, json_: bool) -> None:
    """Ask before the cluster's eviction policy makes a namespace that is over its quota lose keys."""
    for row in status["namespaces"]:
        if row["eviction"] is None and (row["bytes"] or 0) > row["quota_bytes"]:
            warning = f"the namespace {row['name']} is over its quota, and would evict keys"
            confirm_loss(f"set it although {warning}", yes=yes, json_=json_)


def _wait_for_nodes(link: AdminLink, timeout_s: float) -> Sequence[NodeStatus]:
    """Return the nodes that are up, once they have applied the manager's settings. Raises TimedOut."""
    from zkv.runtime.client.admin_waits import poll_until_settings_apply

    deadline = link.deadline(timeout_s)
    for nodes in poll_until_settings_apply(link):
        late = [node["name"] for node in nodes if not node["has_settings"]]
        if late and deadline.has_passed():
            raise TimedOut(
                f"the manager has stored the settings, but {', '.join(late)} did not apply them within {timeout_s:g} s"
            )
    return nodes
