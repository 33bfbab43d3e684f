"""`examples/shop` passes its own tests, survives restarts and a crash, and works in a browser."""

import subprocess
import sys

import pytest

from tests.docs.pages import blocks_of
from tests.process.support import NO_FAILOVER, STEADY, environment
from tests.support import browser
from tests.support.shop import SHOP, run_trial, running_shop
from zkv import LocalCluster

pytestmark = [pytest.mark.process, pytest.mark.every_commit]

TIMEOUT_S = 0.75 * NO_FAILOVER["dead_ms"] / 1000
"""The timeout of the shop's calls. On a starved machine, an order can wait for the queue's key for several seconds.
A call still fails if the cluster notices a stop or a kill only by the node's silence.
"""


def test_each_excerpt_in_the_readme_is_part_of_the_shop():
    sources = "".join(path.read_text() for path in SHOP.rglob("*.py"))
    excerpts = [block.text for block in blocks_of("examples/shop/README.md") if block.kind == "python"]
    assert excerpts
    assert [excerpt for excerpt in excerpts if excerpt not in sources] == []


def test_shop_passes_its_own_tests():
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=SHOP, env=environment(), capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr


def test_no_request_fails_and_each_order_has_one_invoice_through_a_rolling_restart_and_a_kill(tmp_path, capsys):
    with LocalCluster(nodes=3, shards=16, data_dir=tmp_path / "data", **NO_FAILOVER) as cluster:
        trial, wrong = run_trial(cluster, customers=4, requests_per_step=100, timeout_s=TIMEOUT_S)
    assert not trial.failures(), capsys.readouterr().err
    assert not wrong


@pytest.mark.skipif(not browser.CHROMIUM, reason=browser.MISSING)
def test_browser_places_an_order_and_sees_its_own_and_other_sales_live():
    with (
        LocalCluster(nodes=1, shards=16, **STEADY) as cluster,
        running_shop(cluster, TIMEOUT_S) as url,
        browser.opening(url) as (page, errors),
    ):
        other_page = page.context.browser.new_page()
        other_page.goto(url)
        other_page.get_by_text("Please sign in.").wait_for(timeout=60_000)

        page.get_by_label("Name").fill("<b>Ada</b>")
        page.get_by_role("button", name="Sign in").click()
        page.get_by_text("Welcome, <b>Ada</b>.").wait_for()
        page.get_by_role("button", name="Order a lamp for $40.00").click()
        page.get_by_text("lamp: invoice 1").wait_for()

        other_page.get_by_text("lamp: 1 sold").wait_for(timeout=60_000)
        assert other_page.locator("#orders li").count() == 0
        assert [error for error in errors if "status of 401" not in error] == []
