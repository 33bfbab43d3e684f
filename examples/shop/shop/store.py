"""The shop's data, which the web servers and the workers share."""

import asyncio
from datetime import UTC, datetime

from pydantic import BaseModel, Field

from zkv import AsyncClient, AsyncTransaction, Job

kv = AsyncClient()  # the variable ZKV_MANAGER names the cluster and the namespace


class Order(BaseModel):
    id: str
    customer: str
    product: str
    cents: int
    placed: datetime = Field(default_factory=lambda: datetime.now(UTC))
    invoice: int | None = None
    """The result of the order's job."""


class Report(BaseModel):
    until: datetime
    cents: int


@kv.cached(ttl_s=60)
async def load_prices() -> dict[str, int]:
    """Return the price of each product in cents."""
    await asyncio.sleep(0.1)  # query your database here
    return {"lamp": 4000, "desk": 25000, "chair": 9000}


async def place_order(tx: AsyncTransaction, order: Order) -> Order:
    """Store an order together with its job. If its id is known, return the stored order instead."""
    orders = tx.hash(("orders", order.customer))
    stored: Order | None = await orders.get(order.id)
    if stored is not None:
        return stored
    await orders.put(order.id, order)
    await tx.queue("invoices").put(order)
    return order


async def write_invoice(tx: AsyncTransaction, job: Job[Order]) -> None:
    """Give an order the next invoice number, count the sale, and complete the job."""
    invoice = await tx.incr("last invoice")
    order = job.value.model_copy(update={"invoice": invoice})
    await tx.hash(("orders", order.customer)).put(order.id, order)
    await tx.incr("revenue", order.cents)
    await tx.sorted_set("best sellers").incr(order.product, 1)
    await tx.stream("sales", maxlen=1000).add(order.product)
    await tx.queue("invoices").done(job)


async def write_report(tx: AsyncTransaction, job: Job[datetime]) -> None:
    """Report the revenue since the last report, reset the counts, and complete the job."""
    report = Report(until=job.value, cents=await tx.get("revenue", 0))
    await tx.deque("reports", maxlen=30).append(report)
    await tx.delete("revenue")
    await tx.delete("best sellers")
    await tx.queue("reports").done(job)
