"""What `zkv admin load` and `zkv import` share: the question before they destroy data, and their reports."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from zkv.cli.common.dump_context import manager_link
from zkv.cli.common.options import confirm_loss
from zkv.cli.common.output import echo
from zkv.cli.common.partial_work import describe_tally, report_on_failure
from zkv.client.internal.streams import Bounds
from zkv.core.dates import TOLERATED_OFFSET_S, is_notable
from zkv.core.key_names import name_of
from zkv.core.protocol.collections import STREAM
from zkv.data.dump_source.fencing import raise_epochs
from zkv.data.dump_source.source import DumpSource
from zkv.data.loading.rebuilding import Copy
from zkv.data.loading.room import Evictions
from zkv.data.loading.source import Source, writes_of
from zkv.data.tally import LoadTally
from zkv.errors import AccessDenied
from zkv.runtime.client.admin_link import AdminRefused
from zkv.text.dates import SEE_TROUBLESHOOTING, describe_loaded_offset, describe_offset
from zkv.text.render import counted


def reporting_failure(
    verb: str, tally: LoadTally, fields: Mapping[str, Any], *, json_: bool
) -> AbstractContextManager[None]:
    """If the block fails, report how many keys were written. `verb` is "load" or "import". JSON also has `fields`."""
    report = partial(describe_tally, tally, "key", f"{verb}ed", f"repeat the command to {verb} the rest")
    return report_on_failure(report, json=json_, about=[fields])


def keep_tokens_rising(manager: str, timeout_s: float, dump: DumpSource, cluster_ms: int) -> None:
    """Raise the cluster's epochs if the keys of a dump need that, or warn that this is not possible."""
    moves_keys = dump.selection.into is not None
    with manager_link(manager, timeout_s) as link:
        try:
            raise_epochs(link, dump.contents, cluster_ms, timeout_s, moves_keys=moves_keys)
        except (AdminRefused, AccessDenied) as error:
            why = "the manager cannot raise the epochs that far"
            why = "raising the epochs needs the cluster's own secret" if isinstance(error, AccessDenied) else why
            echo(f"Warning: fencing tokens may be lower than those of the dumped cluster: {why}", err=True)


def warn_of_offset(offset_s: int) -> None:
    """Warn if cluster time, which is `offset_s` ahead of this machine's date, differs notably from it."""
    if is_notable(offset_s):
        echo(f"Warning: {describe_loaded_offset(offset_s)}", err=True)


def describe_early_trims(source: Source, offset_s: float) -> list[str]:
    """Return a warning if streams would lose entries early, because cluster time is `offset_s` ahead of their ids."""
    if offset_s <= TOLERATED_OFFSET_S:
        return []
    streams = (each for each in writes_of(source) if isinstance(each, Copy) and each.kind == STREAM)
    keys = [stream.key for stream in streams if (Bounds.of(next(stream.items())) or Bounds()).max_age_ms]
    if not keys:
        return []
    offset = describe_offset(offset_s, "the time of the source")
    which = f"{counted(len(keys), 'stream')} with max_age_s, such as {name_of(keys[0]).describe()},"
    return [f"{offset}, so the entries of {which} would be removed that much earlier: {SEE_TROUBLESHOOTING}"]


def confirm_load(
    verb: str, place: str, overwritten: int, losses: Sequence[str], *, if_absent: bool, yes: bool, json_: bool
) -> bool:
    """Ask before a load overwrites keys or causes other `losses`, and return whether it may overwrite keys.

    A user who was not asked about overwriting has not agreed to it. The load must then spare the keys that programs
    create meanwhile. Raises as `confirm_loss`.
    """
    for loss in losses:
        echo(f"Warning: {loss}", err=True)
    if overwritten:
        confirm_loss(f"overwrite {counted(overwritten, 'key')} of the cluster at {place}", yes=yes, json_=json_)
    elif losses:
        confirm_loss(f"{verb} the keys nevertheless", yes=yes, json_=json_)
    return not if_absent and (yes or overwritten > 0)


def describe_late_keys(count: int) -> str:
    """Say that keys were spared, because they did not exist when the command looked for keys to overwrite."""
    return f"programs have created {counted(count, 'key')} meanwhile, which only a command with --yes overwrites"


def eviction_lines(evictions: Evictions) -> list[str]:
    """Return a line that says what the cluster has evicted during a load or an import, if there is anything."""
    evicted, missing = evictions
    if missing is None:
        return ["the cluster may have evicted keys, but has not answered when asked: check `zkv status`"]
    if not (evicted or missing):
        return []
    what = f"evicted {counted(evicted, 'key')}" if evicted else "may have evicted keys"
    return [
        f"the cluster {what} meanwhile, and now lacks {counted(missing, 'key')} of the source: "
        "to keep all keys, raise the quota or the memory limit"
    ]


def describe_skipped(numbers: Mapping[str, int]) -> str:
    """Return the end of a summary, given the number of keys that were skipped for each reason."""
    skipped = ", ".join(f"{number} {reason}" for reason, number in numbers.items() if number)
    return f"; skipped: {skipped}" if skipped else ""
