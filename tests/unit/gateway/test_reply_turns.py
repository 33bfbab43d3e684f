"""Computing the replies to a pipeline leaves turns for the other connections."""

import asyncio

from zkv.gateway import limits
from zkv.gateway.execution.database import Database
from zkv.gateway.execution.plans import KeyCommand


def test_other_tasks_run_between_the_costly_replies_to_a_run_of_reads(monkeypatch):
    monkeypatch.setattr(limits, "TURN_S", -1.0)  # each reply takes more than a turn
    events = []

    class Client:
        def pipeline(self, **options):
            return None

        async def mget(self, keys, **options):
            return [b"value"] * len(keys)

    def convert(value):
        events.append("reply")
        asyncio.get_running_loop().call_soon(events.append, "other")
        return len(value)

    call = KeyCommand("key", lambda kv: kv.get("key"), convert, is_direct=True, writes=False, is_get=True)
    assert asyncio.run(Database(Client()).execute_by_key([call] * 3)) == [5] * 3
    assert events == ["reply", "other"] * 3
