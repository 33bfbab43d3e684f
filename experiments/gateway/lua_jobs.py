"""A job queue in three Lua scripts, which add, take and complete a job. Unlike BullMQ, it needs no Node.js.

Like the scripts of such queues, these read the queue's settings, keep each job in a hash, and add events to a stream.
"""

from __future__ import annotations

import time
from typing import Final

import redis

KEYS: Final = [f"jobs:{name}" for name in ("settings", "last id", "waiting", "active", "completed", "events")]
KEPT_EVENTS: Final = 1000
_PRELUDE: Final = f"""
local settings, last_id, waiting, active, completed, events = unpack(KEYS)
local function record(event, id)
    redis.call('XADD', events, 'MAXLEN', '~', redis.call('HGET', settings, 'events') or {KEPT_EVENTS}, '*', event, id)
end
"""
ADD: Final = """
local id = redis.call('INCR', last_id)
redis.call('HSET', 'job:' .. id, 'data', ARGV[1], 'added', ARGV[2])
redis.call('LPUSH', waiting, id)
record('added', id)
return id
"""
TAKE: Final = """
if redis.call('HEXISTS', settings, 'paused') == 1 then return nil end
local id = redis.call('RPOPLPUSH', waiting, active)
if not id then return nil end
redis.call('SET', 'lock:' .. id, ARGV[1], 'PX', 30000)
redis.call('HINCRBY', 'job:' .. id, 'attempts', 1)
record('taken', id)
return {id, redis.call('HGET', 'job:' .. id, 'data')}
"""
COMPLETE: Final = """
local id = ARGV[1]
if redis.call('GET', 'lock:' .. id) ~= ARGV[2] then return 0 end
redis.call('DEL', 'lock:' .. id)
redis.call('LREM', active, -1, id)
redis.call('HSET', 'job:' .. id, 'result', ARGV[3])
redis.call('ZADD', completed, ARGV[4], id)
record('completed', id)
return 1
"""


class LuaQueue:
    """The queue on one server. Its stream begins full, as it is in a queue that has run for a while."""

    def __init__(self, link: redis.Redis) -> None:
        self._add, self._take, self._complete = (link.register_script(_PRELUDE + s) for s in (ADD, TAKE, COMPLETE))
        with link.pipeline(transaction=False) as pipeline:
            for _ in range(KEPT_EVENTS - link.xlen(KEYS[-1])):
                pipeline.xadd(KEYS[-1], {"added": 0})
            pipeline.execute()

    def run_job(self) -> None:
        """Add a job, take it and complete it."""
        added = self._add(KEYS, ["data", time.time()])
        taken, data = self._take(KEYS, ["worker"])
        is_completed = self._complete(KEYS, [taken, "worker", "result", time.time()])
        assert (int(taken), data, is_completed) == (added, b"data", 1)
