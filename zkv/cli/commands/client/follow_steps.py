"""The steps of `zkv import --follow`: its options, its question, its signals and its output."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import click

from zkv.cli.commands.client.import_steps import ask_manager, check_options, key_prefix_of, redis_timeout_s
from zkv.cli.common.client_context import ClientContext
from zkv.cli.common.options import EXIT_CONDITION, CommandFailure, confirm_loss
from zkv.cli.common.output import echo
from zkv.cli.common.partial_work import Report, report_on_failure
from zkv.data.following.copying import Diverged
from zkv.data.following.follower import Follower, Progress
from zkv.data.following.ledger import Overlap
from zkv.data.following.scope import Scope
from zkv.data.following.source import Origin
from zkv.data.following.verification import Verdict
from zkv.data.loading.times import ClusterTime
from zkv.data.redis.server import without_credentials
from zkv.data.staging import temporary_database
from zkv.errors import UsageError
from zkv.gateway.formats.patterns import Pattern
from zkv.gateway.resp.replies import CommandError
from zkv.runtime.clock import now_s
from zkv.text.render import as_json, counted

LOG_EVERY_S: Final = 5.0
"""How often the progress is printed as text if stderr is not a terminal."""
_UNFIT_OPTIONS: Final = {
    "dry_run": "--dry-run",
    "if_absent": "--if-absent",
    "with_locks": "--with-locks",
    "ttl_s": "--ttl",
}


class Following:
    """One run of the command, whose arguments are `options`. It is the follower's `Operator`."""

    def __init__(self, context: ClientContext, options: dict[str, Any]) -> None:
        _check_options(options)
        self._context = context
        self._options = options
        self._source = without_credentials(options["source"])
        self._stack = ExitStack()
        self._follower: Follower | None = None
        self.should_finish = False
        self._has_status_line = False
        self._logged_phase = ""
        self._logged_s = 0.0

    def run(self) -> bool:
        """Follow Redis until a signal arrives, and return whether both sides then agree."""
        context = self._context
        options = self._options
        with report_on_failure(self._report, json=context.json, about=[{"event": "end", "source": self._source}]):
            try:
                with self._stack as stack:
                    stack.callback(self._erase_status_line)
                    scope = _scope_of(context, options)
                    settings, date_ms, _ = ask_manager(context)
                    now_ms = ClusterTime(date_ms).now_ms
                    origin = Origin(options["source"], redis_timeout_s(options), scope, settings, now_ms)
                    kv = stack.enter_context(context.open(subscribe=True))
                    db = stack.enter_context(temporary_database())
                    self._follower = Follower(kv, origin, db, self, accepts_losses=options["yes"])
                    verdict = self._follower.run()
            except Diverged as error:
                raise CommandFailure(str(error), EXIT_CONDITION) from None
            self._print_verdict(verdict)
        return not verdict.different

    def confirm(self, existing: Overlap) -> None:
        """Ask before keys are overwritten or deleted. From then on, the first signal asks to finish."""
        losses = []
        if existing.listed:
            losses.append(f"overwrite {counted(existing.listed, 'key')}")
        if existing.unlisted:
            losses.append(f"delete {counted(existing.unlisted, 'key')} that Redis does not have")
        if losses:
            action = f"{' and '.join(losses)} in the cluster at {self._context.manager}"
            confirm_loss(action, yes=self._options["yes"], json_=self._context.json)
            self.notice(f"the command may {action}")
        self._stack.enter_context(self._finishing_at_signal())
        if not self._context.json:
            echo(f"Copying {self._source}. To finish, stop the programs that write to it, and press Ctrl-C.", err=True)

    def show(self, progress: Progress) -> None:
        """Print the progress: as JSON, over the previous line on a terminal, or else now and then."""
        if self._context.json:
            echo(as_json({"event": "progress", **progress._asdict()}))
        elif sys.stderr.isatty():
            self._has_status_line = True
            click.echo(f"\r{_describe(progress)}\x1b[K", nl=False, err=True)
        elif progress.phase != self._logged_phase or now_s() >= self._logged_s + LOG_EVERY_S:
            self._logged_phase = progress.phase
            self._logged_s = now_s()
            echo(_describe(progress), err=True)

    def notice(self, text: str) -> None:
        """Print a warning."""
        self._erase_status_line()
        if self._context.json:
            echo(as_json({"event": "notice", "message": text}))
        else:
            echo(f"Warning: {text}", err=True)

    def caught_up(self) -> None:
        """Print that the pause is over."""
        self._erase_status_line()
        text = "caught up: programs may now write to zkv, and this command no longer does"
        echo(as_json({"event": "caught_up"}) if self._context.json else text)

    @contextmanager
    def _finishing_at_signal(self) -> Iterator[None]:
        """Let the first SIGINT or SIGTERM ask to finish. A second one interrupts the command, as SIGHUP does."""

        def restore() -> None:
            for number, handler in previous.items():
                signal.signal(number, handler)

        def finish(*_: object) -> None:
            self.should_finish = True
            restore()

        handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
        previous = {number: handler for number, handler in handlers.items() if handler is not signal.SIG_IGN}
        for number in previous:
            signal.signal(number, finish)
        try:
            yield
        finally:
            if not self.should_finish:
                restore()

    def _erase_status_line(self) -> None:
        if self._has_status_line:
            self._has_status_line = False
            click.echo("\r\x1b[K", nl=False, err=True)

    def _report(self) -> Report:
        follower = self._follower
        has_caught_up = follower is not None and follower.has_caught_up
        fields = {"outcome_unknown": False, "caught_up": has_caught_up}
        if follower is None or not follower.has_begun:
            return Report("nothing was changed", fields)
        if has_caught_up:
            return Report("the copy had caught up, but is not verified", fields)
        return Report("the copy has not caught up, so do not switch to it", fields)

    def _print_verdict(self, verdict: Verdict) -> None:
        if self._context.json:
            fields = {"event": "end", "source": self._source, "ok": not verdict.different, **verdict._asdict()}
            echo(as_json(fields | self._report().fields))
        elif verdict.different:
            summary = f"not verified: {self._source} and zkv differ in {counted(verdict.different, 'key')}"
            echo("\n  ".join([summary, *verdict.examples]))
        else:
            echo(f"verified: {self._source} and zkv agree on {counted(verdict.keys, 'key')}")


def _check_options(options: dict[str, Any]) -> None:
    if "://" not in options["source"]:
        raise click.UsageError("--follow needs a Redis URL, and does not apply to a file: remove it")
    check_options(options, is_url=True)
    for name, flag in _UNFIT_OPTIONS.items():
        if options[name] is not None and options[name] is not False:
            raise click.UsageError(f"{flag} does not apply to --follow, which makes both sides equal: remove it")


def _scope_of(context: ClientContext, options: dict[str, Any]) -> Scope:
    scope = Scope(context.location.namespace, key_prefix_of(options), options["binary"])
    if options["match"] is None:
        return scope
    try:
        pattern = Pattern(os.fsencode(options["match"]))
    except CommandError:
        raise UsageError("the pattern of --match is too long: shorten it") from None
    return scope._replace(pattern=options["match"], matches=pattern.matches)


def _describe(progress: Progress) -> str:
    text = f"{progress.phase}: {counted(progress.keys, 'key')}"
    if progress.phase != "verifying":
        text += f", {progress.waiting:,} waiting, {progress.behind_s:.1f} s behind"
    if progress.uncopied:
        text += f", {progress.uncopied:,} cannot be copied"
    return text
