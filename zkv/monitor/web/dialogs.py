"""The dialog through which a visitor changes anything.

Invariant: a change applies to the thing that its dialog names, in the state in which the dialog shows it, and at most
once. The page moves under the pointer, so a click on it only opens the dialog. The dialog does not change while it is
open, and its action carries the version, claim or boot id of what it shows.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from html import escape
from typing import Any, Final, NamedTuple

from nicegui import ui
from nicegui.events import GenericEventArguments

from zkv.monitor.web.widgets import button, html, line, run_blocking

_SEND_FIELDS: Final = """event => {
    const fields = event.target.closest(".question").querySelectorAll("input, textarea");
    if (event.detail < 2) emit([...fields].map(field => field.value));
}"""
"""The second half of a double click confirms nothing. The texts travel with the click, because the browser drops a
message that is too long, and the server would then hold an earlier text."""


class Field(NamedTuple):
    """A text that the visitor can change."""

    label: str
    text: str = ""
    is_long: bool = False


class Dialogs:
    """The one dialog of a visitor's page. While it is open, requests for another are ignored."""

    def __init__(self) -> None:
        self._dialog = ui.dialog().props("no-backdrop-dismiss transition-duration=0")

    def inform(self, title: str, text: str) -> None:
        """Show a long text."""
        if self._dialog.value:
            return
        with self._open(title, text), line():
            button("Close", self._dialog.close)

    def confirm(
        self,
        title: str,
        verb: str,
        action: Callable[..., None],
        *,
        text: str = "",
        note: str = "",
        fields: Sequence[Field] = (),
        then: Callable[[], Any] | None = None,
    ) -> None:
        """Ask before `action` is called in a thread with the texts of the fields. `then` follows if it succeeds.

        If it raises ZkvError, the error is shown, and the dialog stays open with what the visitor has typed.
        """
        if self._dialog.value:
            return

        def perform(texts: Sequence[str]) -> bool:
            action(*texts)
            return True

        async def submit(event: GenericEventArguments) -> None:
            if not (self._dialog.value and confirming.enabled):
                return
            confirming.enabled = False
            with self._dialog:  # the card may be gone when an error must be shown
                is_done = await run_blocking(perform, event.args)
            if card.is_deleted:  # the visitor has left this dialog, and opened another
                return
            if not is_done:
                confirming.enabled = True
                return
            self._dialog.close()
            if then is not None:
                then()

        with self._open(title, text) as card:
            for field in fields:
                element = ui.textarea if field.is_long else ui.input
                element(field.label, value=field.text).props("outlined dense")
            if note:
                ui.label(note).classes("details")
            with line():
                confirming = button(verb, None).on("click", submit, js_handler=_SEND_FIELDS)
                button("Cancel", self._dialog.close)

    def _open(self, title: str, text: str) -> ui.card:
        with self._dialog.clear(), ui.card().classes("question") as card:
            html(escape(title), "h2")
            ui.label(text).classes("value scroll")
        self._dialog.open()
        return card
