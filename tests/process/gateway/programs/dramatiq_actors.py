"""Send messages to a Dramatiq worker, and check their results, retries, delays and rate limits."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.rate_limits import ConcurrentRateLimiter, backends
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

URL = os.environ["REDIS_URL"]
WAIT = {"block": True, "timeout": 30_000}
broker = RedisBroker(url=URL)
broker.add_middleware(Results(backend=RedisBackend(url=URL), store_results=True))
dramatiq.set_broker(broker)


@dramatiq.actor
def add(left, right):
    return left + right


@dramatiq.actor(max_retries=2, min_backoff=10, max_backoff=20)
def fail_twice():
    if (attempt := broker.client.incr("attempts")) < 3:
        raise OSError("not yet")
    return attempt


def main():
    delayed, retried = add.send_with_options(args=(20, 1), delay=200), fail_twice.send()
    sums = dramatiq.group(add.message(number, 1) for number in range(5)).run()
    chain = (add.message(1, 2) | add.message(4)).run()
    assert list(sums.get_results(**WAIT)) == [1, 2, 3, 4, 5]
    assert [waited.get_result(**WAIT) for waited in (chain, delayed, retried)] == [7, 21, 3]
    broker.join("default", timeout=WAIT["timeout"])

    mutex = ConcurrentRateLimiter(backends.RedisBackend(url=URL), "mutex", limit=1)
    with mutex.acquire(), mutex.acquire(raise_on_failure=False) as is_acquired:
        assert not is_acquired
    with mutex.acquire() as is_acquired:
        assert is_acquired


if __name__ == "__main__":
    main()
