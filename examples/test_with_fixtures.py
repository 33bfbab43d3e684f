"""Test a shop that must never sell more than it has, with zkv's pytest plugin.

`update` stores the new stock only if the key has not changed since it was read, and otherwise tries again. If its
function raises, nothing is written. The fixture `zkv_cluster` is a real cluster, new for each test, and `zkv_client` is
a client of it.

    pytest examples/test_with_fixtures.py
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from zkv import Client, LocalCluster


class SoldOut(Exception):
    """The stock is empty."""


def take_one(stock: int) -> int:
    if stock == 0:
        raise SoldOut
    return stock - 1


def sell(kv: Client, item: str) -> bool:
    """Remove one item from the stock, and return whether there was one."""
    try:
        kv.update(f"stock:{item}", take_one, default=0)
    except SoldOut:
        return False
    return True


def test_sell_stops_at_empty_stock(zkv_client: Client) -> None:
    zkv_client.put("stock:lamp", 2)
    assert [sell(zkv_client, "lamp") for _ in range(3)] == [True, True, False]


def test_sell_refuses_unknown_item(zkv_client: Client) -> None:
    assert not sell(zkv_client, "unicorn")


def test_concurrent_customers_never_oversell(zkv_client: Client) -> None:
    zkv_client.put("stock:lamp", 30)
    with ThreadPoolExecutor(8) as customers:  # one client serves all threads
        sold = list(customers.map(lambda _: sell(zkv_client, "lamp"), range(50)))
    assert sold.count(True) == 30
    assert zkv_client.get("stock:lamp") == 0


def test_stock_survives_node_crash(zkv_cluster: LocalCluster, zkv_client: Client) -> None:
    zkv_client.put("stock:lamp", 3)
    assert sell(zkv_client, "lamp")
    zkv_cluster.kill(zkv_client.locate("stock:lamp"))
    assert [sell(zkv_client, "lamp") for _ in range(3)] == [True, True, False]
