"""Execute a pipeline of GETs as one read, without a plan for each command.

The results are those of `Database.execute_in_order` or `Database.execute_by_key`. Parsing, planning and counting each
GET by itself would take longer than the read.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zkv.client.internal.transactions import BRIEF_PREPARE_S
from zkv.errors import ZkvError
from zkv.gateway.execution.budget import first_replies, limited_reads
from zkv.gateway.execution.database import Database, replies_to_failed_run
from zkv.gateway.failures import reply_to
from zkv.gateway.formats.data import all_stored, bulk
from zkv.gateway.resp.replies import CommandError, Reply
from zkv.runtime.clock import now_s


async def execute_gets(database: Database, keys: Sequence[bytes], *, by_key: bool) -> list[Reply]:
    """Return the replies to the first GETs. The others must be executed one by one."""
    names = all_stored(keys)
    started_s = now_s()
    try:
        with limited_reads() as allowance:
            if by_key:
                values = await database.get_all(names, return_exceptions=True)
            else:
                values = await database.get_all(names, atomic=True, timeout_s=BRIEF_PREPARE_S)
            if allowance.is_exceeded:
                return []
    except ZkvError as error:
        if by_key:
            return [reply_to(error)] * len(keys)
        return replies_to_failed_run(error, len(keys), started_s)
    return list(first_replies(map(_reply_for, values)))


def _reply_for(value: Any) -> Reply:
    """Return the reply to a GET. `value` may also be the error of its read, which `bulk` rejects."""
    try:
        return bulk(value)
    except CommandError as error:
        return reply_to(value) if isinstance(value, ZkvError) else error
