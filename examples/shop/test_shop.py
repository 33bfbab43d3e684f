"""The shop's tests. Install pytest and httpx2, and run `pytest` in this directory. Each test gets an empty cluster."""

import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from uuid import uuid4

import pytest
from fastapi.testclient import TestClient

from shop.store import load_prices
from shop.web import ORDERS_PER_MINUTE, app
from zkv import Client, LocalCluster


@pytest.fixture
def browser(zkv_cluster: LocalCluster) -> Iterator[TestClient]:
    """A browser in which Ada has signed in."""
    with TestClient(app) as browser:
        browser.put("/session", json={"name": "Ada"}).raise_for_status()
        yield browser


def order(browser: TestClient, product: str) -> int:
    """Place a new order, and return the status of the response."""
    return browser.put(f"/orders/{uuid4()}", json={"product": product}).status_code


def run_jobs(function: str, queue: str) -> None:
    command = [sys.executable, "-m", "zkv", "worker", f"shop.jobs:{function}", "--queue", queue, "--burst"]
    subprocess.run(command, cwd=Path(__file__).parent, check=True, timeout=60)


def test_order_gets_its_invoice_from_the_worker(browser: TestClient) -> None:
    order(browser, "lamp")
    assert browser.get("/orders").json()[0]["invoice"] is None

    run_jobs("invoice", "invoices")

    assert browser.get("/orders").json()[0]["invoice"] == 1


def test_repeated_request_places_one_order(browser: TestClient, zkv_client: Client) -> None:
    path = f"/orders/{uuid4()}"
    for _ in range(2):
        browser.put(path, json={"product": "lamp"}).raise_for_status()

    assert len(browser.get("/orders").json()) == 1
    assert zkv_client.queue("invoices").counts()["ready"] == 1


def test_customer_sees_only_own_orders(browser: TestClient) -> None:
    order(browser, "lamp")

    browser.put("/session", json={"name": "Alan"})
    assert browser.get("/orders").json() == []

    browser.cookies.clear()
    assert browser.get("/orders").status_code == 401
    assert order(browser, "lamp") == 401


def test_prices_are_cached(browser: TestClient, zkv_client: Client) -> None:
    keys_before = zkv_client.count()

    assert browser.portal is not None
    assert browser.portal.call(load_prices)["lamp"] == 4000

    assert zkv_client.count() > keys_before


def test_unknown_product_is_refused(browser: TestClient) -> None:
    assert order(browser, "sofa") == 404


def test_too_many_orders_are_refused(browser: TestClient) -> None:
    statuses = [order(browser, "lamp") for _ in range(ORDERS_PER_MINUTE + 1)]

    assert statuses == [200] * ORDERS_PER_MINUTE + [429]


def test_report_closes_the_day(browser: TestClient, zkv_client: Client) -> None:
    for product in ["lamp", "chair", "lamp"]:
        order(browser, product)
    run_jobs("invoice", "invoices")
    assert browser.get("/best-sellers").json() == [["lamp", 2], ["chair", 1]]

    zkv_client.queue("reports").put(datetime(2027, 1, 1, tzinfo=UTC))  # as the schedule does at midnight
    run_jobs("report", "reports")

    assert browser.get("/reports").json() == [{"until": "2027-01-01T00:00:00Z", "cents": 17000}]
    assert browser.get("/best-sellers").json() == []


@pytest.mark.filterwarnings("ignore::RuntimeWarning")  # the cache warns that it is bypassed
def test_outage_spares_the_pages_that_need_no_stored_data(browser: TestClient, zkv_cluster: LocalCluster) -> None:
    assert browser.get("/health").status_code == 200

    zkv_cluster.close()

    assert browser.get("/health").status_code == 503
    assert browser.get("/orders").status_code == 503
    assert browser.get("/").status_code == 200
    assert browser.get("/prices").json()["lamp"] == 4000
