"""A headless Chromium of the system, for tests, screenshots and measurements of the page."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import TemporaryDirectory
from typing import Any, Final

from playwright.sync_api import Page, sync_playwright

CHROMIUM: Final = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
MISSING: Final = "there is no Chromium here (apt install chromium)"


@contextmanager
def browsing(address: str | None, **options: Any) -> Iterator[tuple[Page, list[str]]]:
    """Like `opening`, for the page of `zkv web`. It is yielded when it has connected to its server."""
    with opening(address, **options) as (page, errors):
        page.wait_for_function("window.did_handshake")
        yield page, errors


@contextmanager
def opening(address: str | None, **options: Any) -> Iterator[tuple[Page, list[str]]]:
    """Open a page, and yield it with the list of its errors. Only 127.0.0.1 can be resolved."""
    assert address is not None
    flags = ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--no-proxy-server", "--disable-gpu"]
    flags += ["--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update"]
    flags += ["--disable-sync"]
    with sync_playwright() as driver, TemporaryDirectory(dir="/tmp") as short:  # socket paths must be short
        browser = driver.chromium.launch(executable_path=CHROMIUM, args=flags, env={**os.environ, "TMPDIR": short})
        try:
            options.setdefault("viewport", {"width": 1360, "height": 960})
            page = browser.new_page(**options)
            page.set_default_timeout(60_000)
            errors: list[str] = []
            page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
            page.on("pageerror", lambda error: errors.append(str(error)))
            page.goto(address)
            yield page, errors
        finally:
            browser.close()
