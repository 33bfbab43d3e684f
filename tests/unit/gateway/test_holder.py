"""When the command of a client that has disconnected is dropped (SAFETY 69)."""

import asyncio
from types import SimpleNamespace

from zkv.gateway import limits
from zkv.gateway.outages import holder as holder_module
from zkv.gateway.outages.holder import Holder, Holds


def test_finishing_client_is_dropped_at_the_deadline_although_it_has_waited_for_another(monkeypatch):
    """Later writes wait for it only until then, so it could otherwise overwrite them."""
    clock = [1.0]
    monkeypatch.setattr(holder_module, "now_s", lambda: clock[0])

    async def finish_after_a_wait():
        loop = asyncio.get_running_loop()
        ended = loop.create_future()
        holder = Holder(Holds("always"), SimpleNamespace(ended=ended), lambda: None)
        holder.task = loop.create_future()
        holder.begin_delay()
        clock[0] += 0.6 * limits.DEADLINE_S
        holder.begin()
        clock[0] += 0.6 * limits.DEADLINE_S
        ended.set_result(None)
        await asyncio.sleep(0)
        return holder.task.cancelled()

    assert asyncio.run(finish_after_a_wait())
