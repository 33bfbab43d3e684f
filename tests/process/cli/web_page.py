"""Read the web page, with and without a browser."""

from http.client import HTTPConnection, HTTPResponse
from typing import Any
from urllib.parse import urlsplit

import pytest

from tests.process.support import WAIT_S
from tests.support.browser import CHROMIUM, MISSING
from zkv import LocalCluster

in_browser = pytest.mark.skipif(CHROMIUM is None, reason=MISSING)


def fetch(cluster: LocalCluster, path: str, **headers: str) -> tuple[HTTPResponse, str]:
    connection = HTTPConnection(urlsplit(cluster.dashboard or "").netloc, timeout=WAIT_S)
    try:
        connection.request("GET", path, headers={name.replace("_", "-"): text for name, text in headers.items()})
        response = connection.getresponse()
        return response, response.read().decode()
    finally:
        connection.close()


def button(within: Any, name: str) -> Any:
    return within.get_by_role("button", name=name, exact=True)


def confirm(page: Any, verb: str) -> None:
    """Confirm the open dialog twice, before the server can answer, and wait until it has closed."""
    dialog = page.get_by_role("dialog")
    button(dialog, verb).evaluate("button => { button.click(); button.click(); }")
    dialog.wait_for(state="detached")
