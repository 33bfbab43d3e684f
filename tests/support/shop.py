"""Run `examples/shop` as its README does, and let customers use it while the cluster is restarted and crashes."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from threading import Event
from typing import Any, Final, NamedTuple
from uuid import uuid4

import httpx2

from tests.support.processes import Children, free_ports
from zkv import Client, LocalCluster
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.upgrade import RollingUpgrade
from zkv.runtime.client.admin_link import AdminLink

SHOP: Final = Path(__file__).resolve().parents[2] / "examples" / "shop"
NAMESPACE: Final = "{shop}"
LIMIT_S: Final = 120.0
ORDERS_PER_VISIT: Final = 10
"""Less than the shop's rate limit."""
PAUSE_S: Final = 0.02
"""How long a customer waits between two requests."""
PAGES: Final = ("/orders", "/best-sellers", "/prices", "/health")


@contextmanager
def running_shop(cluster: LocalCluster, timeout_s: float) -> Iterator[str]:
    """Start two uvicorn workers and two workers for the invoices, and yield the shop's URL.

    `timeout_s` is the timeout of their calls. The warnings of the web servers are copied to standard error at the end.
    """
    address = cluster.manager.replace("tcp://", "zkv://") + f"/{NAMESPACE}?timeout_s={timeout_s}"
    python = ["env", f"--chdir={SHOP}", f"ZKV_MANAGER={address}", sys.executable, "-m"]
    (port,) = free_ports(1)
    server = ["uvicorn", "shop.web:app", f"--port={port}", "--workers=2", "--timeout-graceful-shutdown=1"]
    server += ["--log-level=warning"]
    worker = ["zkv", "worker", "shop.jobs:invoice", "--queue=invoices", "--concurrency=10"]
    with Children() as children:
        children.start("worker1", [*python, *worker])
        children.start("worker2", [*python, *worker])
        children.start_listening("uvicorn", [*python, *server], port)
        try:
            yield f"http://127.0.0.1:{port}"
        finally:
            sys.stderr.write(children.output("uvicorn"))


class Request(NamedTuple):
    step: str
    """The step of the trial in which the request ended."""
    route: str
    failure: str


@dataclass
class Trial:
    """Customers who never repeat a request, and what they have seen."""

    url: str
    step: str = "start"
    requests: list[Request] = field(default_factory=list)
    orders: dict[str, list[str]] = field(default_factory=dict)
    """The ids of the orders that each customer has sent."""
    is_over: Event = field(default_factory=Event)

    def open_browser(self) -> httpx2.Client:
        return httpx2.Client(base_url=self.url, timeout=LIMIT_S, trust_env=False)

    def shop(self) -> None:
        """Visit the shop under ever new names, until the trial is over."""
        with self.open_browser() as browser:
            while not self.is_over.is_set():
                self._visit(browser, str(uuid4()))

    def _visit(self, browser: httpx2.Client, name: str) -> None:
        self._request(browser, "PUT", "/session", {"name": name})
        self.orders[name] = []
        for number in range(ORDERS_PER_VISIT):
            order_id = str(uuid4())
            self.orders[name].append(order_id)
            self._request(browser, "PUT", f"/orders/{order_id}", {"product": "lamp"})
            self._request(browser, "GET", PAGES[number % len(PAGES)])

    def _request(self, browser: httpx2.Client, method: str, path: str, content: Any = None) -> None:
        try:
            status = browser.request(method, path, json=content).status_code
            failure = "" if status == 200 else f"status {status}"
        except httpx2.TransportError as error:
            failure = repr(error)
        route = f"{method} /{path.split('/')[1]}"
        self.requests.append(Request(self.step, route, failure))
        time.sleep(PAUSE_S)

    def wait_for_requests(self, count: int) -> None:
        goal = len(self.requests) + count
        deadline_s = time.monotonic() + LIMIT_S
        while len(self.requests) < goal:
            assert time.monotonic() < deadline_s, "the customers have stopped"
            time.sleep(PAUSE_S)

    def failures(self) -> Counter[str]:
        failed = [request for request in self.requests if request.failure]
        return Counter(f"{request.step}: {request.route}: {request.failure}" for request in failed)


def run_trial(
    cluster: LocalCluster, customers: int, requests_per_step: int, timeout_s: float
) -> tuple[Trial, list[str]]:
    """Restart each process in turn, and then kill the primary of the queue. Return what was wrong with the orders."""
    with (
        running_shop(cluster, timeout_s) as url,
        cluster.client(namespace=NAMESPACE, timeout_s=LIMIT_S) as kv,
        AdminLink(cluster.manager, timeout_s=30) as link,
        ThreadPoolExecutor(customers) as pool,
    ):
        restart = RollingUpgrade(RunDir(cluster.run_dir), link, timeout_s=LIMIT_S, announce=lambda _: None)
        steps = {
            "start": lambda: None,
            "no change": lambda: None,
            "rolling restart": lambda: restart.run(force=True),
            "kill": lambda: cluster.kill(kv.locate(kv.queue("invoices").key)),
        }
        trial = Trial(url)
        shoppers = [pool.submit(trial.shop) for _ in range(customers)]
        try:
            for trial.step, disturb in steps.items():
                disturb()
                trial.wait_for_requests(requests_per_step)
        finally:
            trial.is_over.set()
        for shopper in shoppers:
            shopper.result()
        return trial, _check_orders(kv, trial)


def _check_orders(kv: Client, trial: Trial) -> list[str]:
    """Wait for the jobs, and return a line for each sign that an order has no result, or more than one."""
    deadline_s = time.monotonic() + LIMIT_S
    while any(kv.queue("invoices").counts().values()):
        if time.monotonic() > deadline_s:
            return [f"jobs are left: {kv.queue('invoices').counts()}"]
        time.sleep(0.1)
    wrong = []
    invoices = []
    with trial.open_browser() as browser:
        for name, order_ids in trial.orders.items():
            browser.put("/session", json={"name": name}).raise_for_status()
            orders = browser.get("/orders").raise_for_status().json()
            invoices += [order["invoice"] for order in orders]
            if [order["id"] for order in orders] != order_ids:
                wrong.append(f"{name} has sent {order_ids}, and has {orders}")
    if Counter(invoices) != Counter(range(1, len(invoices) + 1)):
        wrong.append("the invoices do not have the numbers from 1 on, once each")
    counts = {"last invoice": kv.get("last invoice"), "sales": kv.sorted_set("best sellers").score("lamp")}
    return wrong + [f"{name}: {count}, not {len(invoices)}" for name, count in counts.items() if count != len(invoices)]
