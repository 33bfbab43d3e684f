"""Take docs/pictures/page.png, the picture of the web page. Run it with `make screenshots`."""

from __future__ import annotations

import re
import sys
import time
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).parents[2]))
from tests.support.browser import CHROMIUM, MISSING, browsing
from tests.support.load import loaded
from zkv import LocalCluster

PICTURES: Final = Path(__file__).parents[1] / "pictures"


def take_picture() -> None:
    """Take a picture of the page while the cluster recovers from the death of a node under load."""
    how: dict[str, Any] = {"memory_limit": "256MiB"}
    with (
        LocalCluster(6, 3, allow_faults=True, allow_changes=True, **how) as cluster,
        cluster.client(timeout_s=60) as kv,
    ):
        kv.mput({f"image:{number}": bytes(20_000) for number in range(5000)})
        kv.mput({f"user:{number}": {"name": "Ada", "cart": ["lamp", "book"]} for number in range(40, 43)}, ttl_s=1800)
        kv.mput({"user:42:avatar": bytes(4800), "user:42:last-search:" + "reading lamps, " * 5 + "page 2": "lamp"})
        with browsing(cluster.dashboard, viewport={"width": 1360, "height": 1100}) as (page, _):
            page.get_by_label("Key prefix").fill("user:")
            page.keyboard.press("Enter")
            page.get_by_role("button", name="user:42", exact=True).click()
            with loaded(cluster.manager, 1, pace_s=0.001):
                page.get_by_role("button", name="Start a load").click()
                time.sleep(25)
                page.get_by_label("Target").click()
                page.get_by_role("option", name="server1").click()
                page.get_by_role("button", name="Kill").click()
                page.get_by_role("dialog").get_by_role("button", name="Kill").click()
                page.get_by_text(re.compile(r"; [1-9]\d* of \d+ replicas restored")).wait_for()
                page.evaluate("scrollTo(0, 0)")
                page.screenshot(path=PICTURES / "page.png")


if __name__ == "__main__":
    if CHROMIUM is None:
        sys.exit(MISSING)
    take_picture()
