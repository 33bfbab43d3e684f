"""The functions that `zkv worker` runs."""

from datetime import datetime

from shop.store import Order, kv, write_invoice, write_report
from zkv import Job


async def invoice(job: Job[Order]) -> None:
    """Run this with `zkv worker shop.jobs:invoice --queue invoices`."""
    # Charge the customer here. A job can run twice, so give the payment service `job.id` as its idempotency key.
    await kv.transact(write_invoice, job)


async def report(job: Job[datetime]) -> None:
    """Run this with `zkv worker shop.jobs:report --queue reports --cron "0 0 * * *"`."""
    await kv.transact(write_report, job)
