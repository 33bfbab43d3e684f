"""An application that puts, increments, runs transactions and uses a queue, and can check all that was acknowledged.

It repeats no call, so any error fails the test, and every count must be exact.
"""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

ACCOUNTS = [f"account:{number}" for number in range(4)]
PAUSE_S = 0.01
WAIT_S = 120


class MixedLoad:
    """One thread for each kind of call. It may run several times, with different clients."""

    def __init__(self):
        self._calls = (self._put, self._increment, self._transfer, self._push, self._work)
        self._done = Counter()
        self._completed = []
        self._threads = []
        self.longest_s = 0.0

    @contextmanager
    def running(self, kv):
        """Make calls during the block, and some before and after it."""
        stop = Event()
        self.longest_s = 0.0
        with ThreadPoolExecutor(len(self._calls)) as pool:
            self._threads = [pool.submit(self._repeat, call, kv, stop) for call in self._calls]
            try:
                self.wait_for_calls()
                yield
                self.wait_for_calls()
            finally:
                stop.set()
        for thread in self._threads:
            thread.result()

    def wait_for_calls(self):
        """Wait until ten more calls of each kind have succeeded. Raises the error of a call that has failed."""
        goals = {call: self._done[call] + 10 for call in self._calls}
        deadline_s = time.monotonic() + WAIT_S
        while any(self._done[call] < goal for call, goal in goals.items()):
            for thread in self._threads:
                if thread.done():
                    thread.result()
            assert time.monotonic() < deadline_s, "the calls make no progress"
            time.sleep(PAUSE_S)

    def check(self, kv):
        """Assert that each acknowledged write has taken effect exactly once. The load must not be running."""
        numbers = range(self._done[self._put])
        assert kv.mget([f"put:{number}" for number in numbers]) == list(numbers)
        assert kv.get("counter") == self._done[self._increment]
        balances = dict.fromkeys(ACCOUNTS, 0)
        for number in range(self._done[self._transfer]):
            source, target = _accounts_of(number)
            balances[source] -= number
            balances[target] += number
        assert kv.mget(ACCOUNTS) == list(balances.values())
        assert self._completed == list(range(len(self._completed)))
        assert len(self._completed) + sum(kv.queue("jobs").counts().values()) == self._done[self._push]

    def _repeat(self, call, kv, stop):
        while not stop.wait(PAUSE_S):
            began_s = time.monotonic()
            call(kv, self._done[call])
            self.longest_s = max(self.longest_s, time.monotonic() - began_s)
            self._done[call] += 1

    def _put(self, kv, number):
        kv.put(f"put:{number}", number)

    def _increment(self, kv, number):
        assert kv.incr("counter") == number + 1

    def _transfer(self, kv, number):
        source, target = _accounts_of(number)

        def transfer(transaction):
            transaction.put(source, transaction.get(source, 0) - number)
            transaction.put(target, transaction.get(target, 0) + number)

        kv.transact(transfer)

    def _push(self, kv, number):
        kv.queue("jobs").put(number)

    def _work(self, kv, _):
        jobs = kv.queue("jobs", hide_s=WAIT_S)
        job = jobs.take(WAIT_S) if len(self._completed) < self._done[self._push] else None
        if job is not None:
            assert jobs.done(job) == 1
            self._completed.append(job.value)


def _accounts_of(number):
    return ACCOUNTS[number % len(ACCOUNTS)], ACCOUNTS[(number + 1) % len(ACCOUNTS)]
