"""Report the result of a flush or a load to the manager, which adds it to the event log."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from zkv.cli.common.output import echo
from zkv.core.key_names import shortened
from zkv.core.text import one_line
from zkv.data.tally import WriteTally
from zkv.errors import ZkvError
from zkv.runtime.client.shared_connections import change_report

TIMEOUT_S: Final = 5.0
"""Upper limit on the time for which the report delays the end of the command."""
PART_CHARS: Final = 200


@contextmanager
def leaving_event(
    manager: str,
    timeout_s: float,
    tally: WriteTally,
    action: str,
    namespace: str | None,
    *parts: str,
    is_away: Callable[[], bool] = lambda: False,
) -> Iterator[None]:
    """Report the writes of the block when it ends. If it fails or is interrupted, report only if it may have written.

    The event has the time at which the block began. `namespace` is None for all namespaces, and `parts` describe the
    command. A failure to report is only a warning. If `is_away()` is true at the end, the manager is not awaited.
    """
    fields = change_report(namespace, describe_change(parts))

    def report() -> None:
        from zkv.runtime.client.admin_link import AdminLink

        if is_away():
            _warn("the manager does not answer")
            return
        try:
            with AdminLink(manager, timeout_s=min(timeout_s, TIMEOUT_S)) as link:
                link.ask("record", action=action, keys=tally.counts.done, **fields)
        except (ZkvError, OSError) as error:
            _warn(str(error))

    try:
        yield
    except BaseException:
        if tally.counts.done or tally.counts.unknown:
            fields["detail"] += f"; stopped early, and may have changed {tally.counts.unknown} more"
            report()
        raise
    report()


def describe_change(parts: Iterable[str]) -> str:
    """Join the parts that describe a command, for its event."""
    return ", ".join(shortened(one_line(part), PART_CHARS) for part in parts if part)


def _warn(reason: str) -> None:
    echo(f"Warning: this command may be missing from `zkv admin events`: {reason}", err=True)
