"""Tests of the order and the pace at which a gateway serves a burst of connections."""

import asyncio

from zkv.gateway import limits
from zkv.gateway.execution import intake


def serve_all(monkeypatch, connections, cost_s, cancelled=()):
    """Return the connections in the order of their service, each with the number of its iteration."""
    served = []
    iterations = []
    gate = intake.Intake()
    monkeypatch.setattr(intake, "now_s", lambda: len(served) * cost_s)

    async def serve(number):
        if gate.must_wait():
            await gate.wait()
        served.append((number, len(iterations)))

    async def main():
        tasks = [asyncio.create_task(serve(number)) for number in range(connections)]
        await asyncio.sleep(0)
        for number in cancelled:
            tasks[number].cancel()
        tasks.append(asyncio.create_task(serve(connections)))
        while not all(task.done() for task in tasks):
            iterations.append(None)
            await asyncio.sleep(0)
        assert not gate.must_wait()

    asyncio.run(main())
    return served


def test_cheap_requests_are_served_in_one_iteration(monkeypatch):
    served = serve_all(monkeypatch, 1000, limits.INTAKE_S / 2000)
    assert served[:1000] == [(number, 0) for number in range(1000)]


def test_costly_burst_is_served_in_order_and_in_portions(monkeypatch):
    served = serve_all(monkeypatch, 1000, limits.INTAKE_S / 10, cancelled=[500])
    assert [number for number, _ in served] == [number for number in range(1001) if number != 500]
    iterations = [iteration for _, iteration in served]
    assert max(map(iterations.count, set(iterations))) == limits.INTAKE_CONNECTIONS
