"""The attempts to take one lock wait in line, and none is lost."""

import asyncio

from zkv.gateway.execution import lock_attempts
from zkv.gateway.execution.lock_attempts import LockAttempts
from zkv.gateway.resp.replies import OK


class Node:
    """Answers attempts when the test says so."""

    def __init__(self):
        self.attempts = LockAttempts()
        self.running = []

    async def start(self, count, key="lock"):
        tasks = [asyncio.create_task(self.attempts.run(key, self._attempt)) for _ in range(count)]
        await self.settle()
        return tasks

    def _attempt(self):
        self.running.append(asyncio.get_running_loop().create_future())
        return self.running[-1]

    async def answer_all(self, reply):
        """Answer the running attempts, and return their number."""
        answered = self.running
        self.running = []
        for future in answered:
            future.set_result(reply)
        await self.settle()
        return len(answered)

    async def settle(self):
        for _ in range(10):
            await asyncio.sleep(0)


def run(scenario, monkeypatch, max_wait_s=600.0):
    monkeypatch.setattr(lock_attempts, "MAX_WAIT_S", max_wait_s)
    monkeypatch.setattr(lock_attempts, "MAX_USE_S", 0.0)
    monkeypatch.setattr(lock_attempts, "LATELY_S", 600.0)
    node = Node()
    asyncio.run(scenario(node))
    assert node.attempts._lines == {}


def test_refusals_double_the_attempts_that_run_at_a_time(monkeypatch):
    async def scenario(node):
        tasks = await node.start(15)
        assert [await node.answer_all(None) for _ in range(4)] == [1, 2, 4, 8]
        assert await asyncio.gather(*tasks) == [None] * 15

    run(scenario, monkeypatch)


def test_attempts_after_a_win_run_one_at_a_time_and_other_keys_do_not_wait(monkeypatch):
    async def scenario(node):
        await node.start(4)
        await node.start(1, "other")
        assert [await node.answer_all(reply) for reply in (OK, None, None, OK)] == [2, 1, 1, 1]

    run(scenario, monkeypatch)


def test_cancelled_attempts_pass_their_turns_on(monkeypatch):
    async def scenario(node):
        running, waiting, last = await node.start(3)
        waiting.cancel()
        running.cancel()
        node.running.clear()
        await node.settle()
        assert await node.answer_all(OK) == 1
        assert await last is OK

    run(scenario, monkeypatch)


def test_attempt_goes_ahead_if_the_one_before_it_takes_too_long(monkeypatch):
    async def scenario(node):
        await node.start(3)
        assert await node.answer_all(None) == 3

    run(scenario, monkeypatch, max_wait_s=0.0)
