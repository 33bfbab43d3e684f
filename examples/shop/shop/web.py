"""The shop's routes. Run them with `uvicorn shop.web:app`, in any number of processes."""

import logging
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Annotated
from uuid import UUID

from fastapi import Body, Depends, FastAPI, HTTPException, Request
from fastapi.requests import HTTPConnection
from fastapi.responses import JSONResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent
from fastapi.staticfiles import StaticFiles

from shop.store import Order, Report, kv, load_prices, place_order
from zkv import EntriesLost, TimedOut, Unavailable
from zkv.integrations.starlette import SessionMiddleware, rate_limit, renew_session

ORDERS_PER_MINUTE = 20


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with kv:
        yield


app = FastAPI(lifespan=lifespan)
app.add_middleware(SessionMiddleware, kv=kv)


@app.exception_handler(TimedOut)
@app.exception_handler(Unavailable)
async def handle_outage(request: Request, error: Exception) -> JSONResponse:
    logging.warning("a request has failed: %s", error)
    return JSONResponse({"detail": "Please try again."}, 503, {"Retry-After": "1"})


@app.get("/health")
async def check_health() -> str:
    await kv.ping(timeout_s=2)
    return "ok"


@app.put("/session")
async def sign_in(request: Request, name: Annotated[str, Body(embed=True, min_length=1, max_length=40)]) -> None:
    renew_session(request)  # a real shop would check a password first
    request.session["customer"] = name


async def current_customer(request: HTTPConnection) -> str:
    if "customer" not in request.session:
        raise HTTPException(401, "Please sign in.")
    return str(request.session["customer"])


Customer = Annotated[str, Depends(current_customer)]
limit_orders = rate_limit(kv, "orders", times=ORDERS_PER_MINUTE, per_s=60, who=current_customer)


@app.get("/prices")
async def get_prices() -> dict[str, int]:
    return await load_prices()


@app.put("/orders/{order_id}", dependencies=[Depends(limit_orders)])
async def put_order(order_id: UUID, product: Annotated[str, Body(embed=True)], customer: Customer) -> Order:
    """Place an order. The browser chooses its id, so it can safely repeat a request that has failed."""
    prices = await load_prices()
    if product not in prices:
        raise HTTPException(404, "There is no such product.")
    order = Order(id=str(order_id), customer=customer, product=product, cents=prices[product])
    return await kv.transact(place_order, order)


@app.get("/orders")
async def get_orders(customer: Customer) -> list[Order]:
    orders = await kv.hash(("orders", customer)).values()
    return sorted(orders, key=lambda order: order.placed)


@app.get("/best-sellers")
async def get_best_sellers() -> list[tuple[str, float]]:
    return await kv.sorted_set("best sellers").top(3)


@app.get("/reports")
async def get_reports() -> list[Report]:
    return [report async for report in kv.deque("reports")]


@app.get("/sales", response_class=EventSourceResponse)
async def follow_sales() -> AsyncIterable[ServerSentEvent]:
    """Send an event at the start and after each sale. If the response ends, the browser connects again."""
    with suppress(EntriesLost, TimedOut, Unavailable):
        async with kv.stream("sales").follow() as sales:
            yield ServerSentEvent(data={})
            async for sale in sales:
                yield ServerSentEvent(data={"product": sale.value})


app.mount("/", StaticFiles(directory=Path(__file__).with_name("static"), html=True))
