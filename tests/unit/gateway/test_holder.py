"""When a client that disconnects counts as having left (SAFETY 69)."""

import asyncio

import pytest

from zkv.gateway import limits
from zkv.gateway.outages import holder as holder_module
from zkv.gateway.outages.holder import Holder, State
from zkv.gateway.outages.holds import Holds


@pytest.mark.parametrize(("is_answered", "state"), [(False, State.CLOSED), (True, State.CONNECTED)])
def test_wait_for_an_earlier_client_counts_as_waiting_for_the_reply(monkeypatch, is_answered, state):
    clock = [1.0]
    monkeypatch.setattr(holder_module, "now_s", lambda: clock[0])

    async def disconnect_just_after_the_wait():
        loop = asyncio.get_running_loop()
        holds = Holds("always")
        holder = Holder(holds, loop.create_future(), lambda: None)
        holder.task = loop.create_future()
        earlier = loop.create_future()
        holds.finishing[earlier] = None

        def finish_late():
            clock[0] += 2 * limits.PATIENCE_S
            earlier.set_result(None)

        loop.call_soon(finish_late)
        await holder.wait_for_finishing()
        holder.begin()
        if is_answered:
            holder.begin()
        holder.on_disconnect()
        return holder.state

    assert asyncio.run(disconnect_just_after_the_wait()) is state


def test_finishing_client_is_dropped_at_the_deadline_although_it_has_waited_for_another(monkeypatch):
    """Later writes wait for it only until then, so it could otherwise overwrite them."""
    clock = [1.0]
    monkeypatch.setattr(holder_module, "now_s", lambda: clock[0])

    async def finish_after_a_wait():
        loop = asyncio.get_running_loop()
        ended = loop.create_future()
        holder = Holder(Holds("always"), ended, lambda: None)
        holder.task = loop.create_future()
        holder.is_held = True
        holder.begin_delay()
        clock[0] += 0.6 * limits.DEADLINE_S
        holder.begin()
        clock[0] += 0.6 * limits.DEADLINE_S
        ended.set_result(None)
        await asyncio.sleep(0)
        return holder.task.cancelled()

    assert asyncio.run(finish_after_a_wait())
