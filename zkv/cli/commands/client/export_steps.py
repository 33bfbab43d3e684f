"""The steps of `zkv export redis://…`, which plans the export, refuses it or asks, and then writes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import click

from zkv.cli.common.client_context import ClientContext, decode_argument
from zkv.cli.common.dump_context import manager_link, read_time_for_saving
from zkv.cli.common.loads import describe_late_keys, describe_skipped
from zkv.cli.common.options import confirm_loss
from zkv.cli.common.partial_work import Report, describe_tally, print_result, report_on_failure
from zkv.cli.common.progress_line import counter
from zkv.cli.common.signals import deferring_signals
from zkv.core.key_names import KeyName
from zkv.core.locations import GATEWAY_NAMESPACE
from zkv.data.exporting import snapshot_records
from zkv.data.importing.records import BadInput
from zkv.data.loading.times import ClusterTime
from zkv.data.redis.cutover import WAY_BACK_MARK, last_cutover, last_way_back, record_way_back
from zkv.data.redis.left_out import finding_left_out
from zkv.data.redis.plan import NAMES_SHOWN, ExportPlan
from zkv.data.redis.server import without_credentials
from zkv.data.redis.target import RedisTarget, open_target
from zkv.data.redis.writer import Overwrite, RedisWriter
from zkv.data.staging import temporary_database
from zkv.data.tally import Loaded, LoadTally
from zkv.errors import ZkvError
from zkv.text.render import as_json, counted

REDIS_TIMEOUT_S: Final = 30.0
"""The default time to wait for a reply. Redis can take seconds to free a large collection that is replaced."""


class RedisExport:
    """One run of the command, whose other arguments are `options`."""

    def __init__(self, context: ClientContext, url: str, options: dict[str, Any]) -> None:
        self._context = context
        self._url = url
        self._name = without_credentials(url)
        self._options = options
        self._deletes_others = options["other_keys"] == "delete"
        self._timeout_s = min(options["timeout"] or REDIS_TIMEOUT_S, 3600.0)
        self._tally = LoadTally()
        self._writer: RedisWriter | None = None
        self._fields: dict[str, Any] = {"target": self._name, "dry_run": options["dry_run"]}
        """The JSON fields that are known so far, which an error has too."""
        self._notes: list[str] = []

    def run(self) -> bool:
        """Export the keys or only check them, print the summary, and return whether the export is complete."""
        prefix = decode_argument(self._options["prefix"])
        if self._context.of_tuples or isinstance(prefix, bytes):
            raise click.UsageError("an export to Redis selects keys by text: remove --tuple, or give UTF-8 to --prefix")
        with (
            report_on_failure(self._report, json=self._context.json, about=[self._fields]),
            open_target(self._url, self._timeout_s) as target,
            temporary_database() as db,
        ):
            self._refuse_to_undo_way_back(prefix)
            plan = ExportPlan(db, target)
            now_ms = self._read_snapshot(plan, prefix)
            plan.compare(prefix.encode())
            if self._deletes_others and plan.keys and plan.others:
                self._prepare_deletions(plan, prefix)
            self._check(plan, target)
            if self._options["dry_run"]:
                self._preview(plan)
                return True
            overwrite = self._confirm(plan)
            self._refuse_to_undo_way_back(prefix)  # another export may have finished while this one was asking
            is_complete = self._write(plan, target, overwrite, now_ms)
            if is_complete:
                self._record_way_back(prefix)
            self._print_summary("exported", self._tally.loaded, is_complete=is_complete)
            return is_complete

    def _read_snapshot(self, plan: ExportPlan, prefix: str) -> Callable[[], int]:
        """Add the cluster's keys to the plan, and return the clock to which their expiries refer."""
        context = self._context
        with manager_link(context.location.managers, context.timeout_s) as link:
            now = read_time_for_saving(link, context.timeout_s)
            clock = ClusterTime(now.to_date(now.cluster_ms or now.date_ms))
        with context.open() as kv, counter("{:,} keys checked") as show:
            plan.add(snapshot_records(kv, prefix, now, one_namespace=True), show)
        return clock.now_ms

    def _refuse_to_undo_way_back(self, prefix: str) -> None:
        """Any server is refused: one can have several URLs, and workers may have emptied it."""
        with self._context.open() as kv:
            target = last_way_back(kv, prefix)
        if target:
            raise BadInput(
                f"these keys have already gone back to {target}, so another export could undo what programs have "
                f"written there: if they are still used in zkv, first run `zkv delete --tuple {WAY_BACK_MARK}` in this "
                "namespace"
            )

    def _prepare_deletions(self, plan: ExportPlan, prefix: str) -> None:
        """Make sure, as far as one can tell, that zkv lacks the other keys because they were deleted there."""
        context = self._context
        if not prefix:
            self._check_whole_database(plan)
        with manager_link(context.location.managers, context.timeout_s) as link:
            settings = link.settings()
        with finding_left_out(self._url, self._timeout_s, settings, context.location.namespace) as left_out:
            spared = plan.prepare_deletions(left_out)
        if spared:
            self._notes.append(f"keys in Redis that zkv cannot import, and therefore does not delete: {spared:,}")

    def _check_whole_database(self, plan: ExportPlan) -> None:
        """Raise BadInput if the namespace does not seem to have taken over all keys of this database."""
        if not plan.existing:
            raise BadInput(
                f"{self._name} has none of the keys to export, so it would lose {counted(plan.others, 'key')}: "
                "check the URL and --namespace, or empty that database first with FLUSHDB"
            )
        with self._context.open() as kv:
            cutover = last_cutover(kv)
        if cutover and cutover.pattern:
            raise BadInput(
                f"only the keys that match {cutover.pattern} were moved from {cutover.source}, so the others may "
                "belong to programs that still use Redis: select those keys with --prefix, or pass --other-keys keep"
            )

    def _check(self, plan: ExportPlan, target: RedisTarget) -> None:
        """Raise one error with all reasons for which the export is refused, or else note what it leaves out."""
        unfit = [f"{kind}: {_listed(count, plan.unfit_names[kind])}" for kind, count in sorted(plan.unfit.items())]
        others = _listed(plan.others, _first_others(plan))
        self._fields |= {"unfit": dict(plan.unfit), "existing": plan.existing, "other_keys": plan.others}
        reasons = []
        if unfit and not self._options["skip_unfit"]:
            advice = "change them, select others with --prefix, or pass --skip-unfit to export the rest"
            reasons.append(f"Redis cannot hold {counted(plan.unfit.total(), 'key')} ({'; '.join(unfit)}): {advice}")
        elif not plan.keys:  # a forgotten --namespace must not empty Redis
            advice = f"check --prefix and --namespace, which is {GATEWAY_NAMESPACE} for the keys of a gateway"
            raise BadInput(f"there are no keys to export: {advice}")
        if plan.others and not self._options["other_keys"]:
            reasons.append(
                f"{self._name} has keys that the export lacks, perhaps because they were deleted in zkv: {others}. "
                "Pass --other-keys delete or --other-keys keep"
            )
        lack = target.lack_of_memory(plan.needed_bytes)
        if lack:
            reasons.append(lack)
        if reasons:
            raise BadInput(". Also, ".join(reasons))
        self._notes += [f"not exported: {line}" for line in unfit]
        if plan.own_keys:
            self._notes.append(f"zkv's own keys, such as locks and scripts, were left out: {plan.own_keys:,}")
        if plan.others:
            self._notes.append(f"other keys in Redis to {self._options['other_keys']}: {others}")

    def _preview(self, plan: ExportPlan) -> None:
        kept = plan.existing if self._options["if_absent"] else 0
        if plan.existing > kept:
            self._notes.append(f"keys in Redis to overwrite: {plan.existing:,}")
        self._print_summary("would be exported", Loaded(keys=plan.keys - kept, kept=kept), is_complete=True)

    def _confirm(self, plan: ExportPlan) -> Overwrite:
        """Ask before keys are overwritten or deleted. An answer, unlike --yes, covers only the keys that it counts."""
        if_absent = self._options["if_absent"]
        losses = []
        if plan.existing and not if_absent:
            losses.append(f"overwrite {counted(plan.existing, 'key')}")
        if plan.others and self._deletes_others:
            losses.append(f"delete {counted(plan.others, 'other key')} (such as {', '.join(_first_others(plan))})")
        if losses:
            confirm_loss(f"{' and '.join(losses)} of {self._name}", yes=self._options["yes"], json_=self._context.json)
        if if_absent:
            return "none"
        return "all" if self._options["yes"] else "found"

    def _write(self, plan: ExportPlan, target: RedisTarget, overwrite: Overwrite, now_ms: Callable[[], int]) -> bool:
        tally = self._tally
        tally.total = plan.keys
        writer = self._writer = RedisWriter(target, plan, overwrite, now_ms, tally, deferring_signals)
        with counter(f"{{:,}} of {tally.total:,} keys exported") as show:
            tally.on_change = lambda: show(tally.loaded.keys)
            evicted = writer.write()
        if self._deletes_others:
            writer.delete_others()
        late = 0 if overwrite == "none" else writer.late
        if late:
            self._notes.append(describe_late_keys(late))
        if evicted:
            self._notes.append(f"Redis has evicted {counted(evicted, 'key')} meanwhile: raise its maxmemory")
        self._fields |= {"deleted": writer.deleted, "evicted": evicted}
        return not (late or evicted)

    def _record_way_back(self, prefix: str) -> None:
        """The export has succeeded even if the cluster has just failed, is full, or lets this user only read."""
        try:
            with self._context.open() as kv:
                record_way_back(kv, prefix, self._name)
        except ZkvError as error:
            self._notes.append(f"do not repeat this export, because zkv has not recorded it: {error}")

    def _report(self) -> Report:
        report = describe_tally(self._tally, "key", "exported", "repeat the command to export the rest")
        deleted = self._writer.deleted if self._writer else 0
        text = f"{report.text}; {counted(deleted, 'other key')} deleted" if deleted else report.text
        return Report(text, report.fields | {"deleted": deleted})

    def _print_summary(self, verb: str, loaded: Loaded, *, is_complete: bool) -> None:
        if self._context.json:
            counts = {"keys": loaded.keys, "expired": loaded.expired, "kept": loaded.kept}
            print_result(as_json({**self._fields, "ok": is_complete, **counts, "notes": self._notes}))
            return
        skipped = describe_skipped({"expired": loaded.expired, "already present": loaded.kept})
        print_result("\n  ".join([f"{counted(loaded.keys, 'key')} {verb} to {self._name}{skipped}", *self._notes]))


def _first_others(plan: ExportPlan) -> list[str]:
    return list(map(_describe, next(plan.other_pages(), [])[:NAMES_SHOWN]))


def _describe(name: bytes) -> str:
    with suppress(UnicodeDecodeError):
        return KeyName(None, name.decode()).describe()
    return KeyName(None, name).describe()


def _listed(count: int, names: Sequence[str]) -> str:
    """Return a number of keys with the names of the first ones."""
    more = ", …" if count > len(names) else ""
    return f"{count:,} ({', '.join(names)}{more})"
