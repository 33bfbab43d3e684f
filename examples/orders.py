"""Take orders in a FastAPI service. One transaction stores an order, puts its job and adds its event.

All requests share the queue and the stream, so their transactions take turns. If a request fails with
`outcome_unknown`, its transaction has committed either completely or not at all. The customer therefore chooses the id
of the order, and can send the same request again: the transaction adds a job and an event only if the id is new.

    python examples/orders.py            # 128 customers order at once, while a node is killed
    python examples/orders.py --serve    # keep running, for a browser or curl
"""

import json
import socket
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from http.client import HTTPConnection
from multiprocessing import get_context
from typing import Annotated, Any

from zkv import AsyncClient, AsyncTransaction, Client, LocalCluster, TimedOut, Unavailable

try:
    import uvicorn
    from fastapi import Body, FastAPI, HTTPException, Path, Response
except ImportError:
    sys.exit("this example needs FastAPI and uvicorn: pip install 'fastapi>=0.135' uvicorn")

INVOICES, EVENTS = "invoices", "order-events"
CUSTOMERS = 128
ORDERS = 3 * CUSTOMERS
ATTEMPTS = 10
HTTP_TIMEOUT_S = 60


async def place(tx: AsyncTransaction, order_id: str, order: dict[str, Any]) -> Any:
    """Store a new order with its job and its event, and return None. If the id exists, return the stored order."""
    if (stored := await tx.get(f"order:{order_id}")) is not None:
        return stored
    await tx.put(f"order:{order_id}", order)
    await tx.queue(INVOICES).put(order_id)
    await tx.stream(EVENTS, maxlen=100_000).add({"placed": order_id})
    return None


def create_app(manager: str) -> FastAPI:
    """Return the application. All its requests share one client with the default settings."""
    kv = AsyncClient(manager)

    @asynccontextmanager
    async def lifespan(_: FastAPI) -> AsyncIterator[None]:
        async with kv:
            yield

    app = FastAPI(lifespan=lifespan)

    @app.put("/orders/{order_id}", status_code=201)
    async def put_order(
        order_id: Annotated[str, Path(max_length=64)],
        item: Annotated[str, Body(max_length=200)],
        quantity: Annotated[int, Body(ge=1, le=1000)],
        response: Response,
    ) -> dict[str, Any]:
        order = {"item": item, "quantity": quantity}
        try:
            stored = await kv.transact(place, order_id, order)
        except (TimedOut, Unavailable) as error:
            state = "may have been placed" if error.outcome_unknown else "was not placed by this request"
            raise HTTPException(
                503, f"the order {state}; send it again with the same id", {"Retry-After": "1"}
            ) from None
        if stored is not None:
            if stored != order:
                raise HTTPException(409, "a different order has this id")
            response.status_code = 200
        return order

    return app


def serve(manager: str, listener: socket.socket) -> None:
    config = uvicorn.Config(create_app(manager), log_level="warning", ws="none")
    with suppress(KeyboardInterrupt):
        uvicorn.Server(config).run([listener])


# --- what customers would do ------------------------------------------------------------------------------------------


def send(port: int, order_id: str, quantity: int = 1) -> list[int]:
    """Send an order, and repeat it after status 503. Return the status of each attempt."""
    body, statuses = json.dumps({"item": "lamp", "quantity": quantity}), []
    for _ in range(ATTEMPTS):
        with closing(HTTPConnection("127.0.0.1", port, timeout=HTTP_TIMEOUT_S)) as connection:
            connection.request("PUT", f"/orders/{order_id}", body, {"Content-Type": "application/json"})
            with connection.getresponse() as response:
                statuses.append(response.status)
                if response.status != 503:
                    break
                time.sleep(int(response.headers["Retry-After"]))
    return statuses


def has_one_job_and_event_each(kv: Client, order_ids: list[str]) -> bool:
    """Return whether exactly these orders are stored, and each has one job and one event. This takes the jobs."""
    stored = [key.removeprefix("order:") for key in kv.keys("order:")]
    jobs: list[str] = []
    while batch := kv.queue(INVOICES, hide_s=3600).take_many(100, timeout_s=0):
        jobs += (job.value for job in batch)
    events = [entry.value["placed"] for entry in kv.stream(EVENTS).read()]
    return sorted(order_ids) == sorted(stored) == sorted(jobs) == sorted(events)


def main() -> None:
    with LocalCluster(nodes=3, replicas=2) as cluster, cluster.client(timeout_s=30) as kv, ExitStack() as stack:
        with socket.create_server(("127.0.0.1", 0), backlog=CUSTOMERS) as listener:
            server = get_context("spawn").Process(target=serve, args=(cluster.manager, listener))
            server.start()
            stack.callback(server.join)
            stack.callback(server.kill)
            port = listener.getsockname()[1]
        if "--serve" in sys.argv:
            print(f"open http://127.0.0.1:{port}/docs", flush=True)
            with suppress(KeyboardInterrupt):
                server.join()
            return

        order_ids = [f"A{number}" for number in range(ORDERS)]

        def order(order_id: str) -> list[int]:
            if order_id == order_ids[ORDERS // 2]:
                cluster.kill(kv.locate(kv.queue(INVOICES).key))
                print("killed the queue's primary")
            return send(port, order_id)

        with ThreadPoolExecutor(CUSTOMERS) as customers:
            attempts = list(customers.map(order, order_ids))
        print("responses by status:", dict(Counter(status for statuses in attempts for status in statuses)))
        print(f"all {ORDERS} orders were accepted:", all(statuses[-1] in (200, 201) for statuses in attempts))
        print("the same order again:", send(port, order_ids[0])[-1])
        print("another order with the same id:", send(port, order_ids[0], quantity=2)[-1])
        print("every order has exactly one job and one event:", has_one_job_and_event_each(kv, order_ids))


if __name__ == "__main__":
    main()
