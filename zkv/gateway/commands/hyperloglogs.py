"""PFADD, PFCOUNT and PFMERGE. A HyperLogLog is a string, whose format `zkv.gateway.formats.hyperloglog` describes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any, Final

from zkv import AsyncTransaction
from zkv.gateway.execution.budget import limited_reads
from zkv.gateway.execution.plans import Action, KeyCommand, Plan, TransactionCommand
from zkv.gateway.formats.data import all_stored, bulk, stored
from zkv.gateway.formats.hyperloglog import Sketch, count_of, ranks_of, with_ranks
from zkv.gateway.resp.replies import OK, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import ALL_KEYS, command

_HASHED_ELEMENTS: Final = 4096
_HASHED_BYTES: Final = 256 * 1024
"""Hashing more would hold up the other connections, so a thread does it."""


async def _ranks_of(elements: Sequence[bytes]) -> dict[int, int]:
    if len(elements) <= _HASHED_ELEMENTS and sum(map(len, elements)) <= _HASHED_BYTES:
        return ranks_of(elements)
    return await asyncio.to_thread(ranks_of, elements)


async def _union(values: Iterable[Any]) -> Sketch:
    union = Sketch()
    for value in values:
        if value is not None:
            union.merge(Sketch(bulk(value)))
            await asyncio.sleep(0)  # decoding is slow
    return union


@command("pfadd", "write")
def pfadd(session: Session, key: bytes, *elements: bytes) -> Plan:
    name = stored(key)
    ranks = dict[int, int]()

    async def run(tx: AsyncTransaction) -> Reply:
        if not ranks:  # a transaction may be run several times
            ranks.update(await _ranks_of(elements))
        new = with_ranks(bulk(await tx.get(name)), ranks)
        if new is not None:
            await tx.put(name, stored(new), keep_ttl=True)
        return int(new is not None)

    return TransactionCommand([name], run)


@command("pfcount", keys=ALL_KEYS)
def pfcount(session: Session, key: bytes, *keys: bytes) -> Plan:
    """Unlike Redis, the gateway does not store the count in the string, so the command needs no right to write."""
    names = list(dict.fromkeys(all_stored((key, *keys))))
    if not keys:
        return KeyCommand(
            names[0],
            lambda kv: kv.get(names[0]),
            lambda value: count_of(bulk(value)),
            is_direct=True,
            writes=False,
            is_get=True,
        )

    async def run() -> Reply:
        with limited_reads():
            values = await session.database.client.mget(names, atomic=True)
        return (await _union(values)).count()

    async def run_inside(tx: AsyncTransaction) -> Reply:
        return (await _union(await tx.mget(names))).count()

    return Action(run, TransactionCommand(names, run_inside))


@command("pfmerge", "write", keys=ALL_KEYS)
def pfmerge(session: Session, destination: bytes, *sources: bytes) -> Plan:
    names = list(dict.fromkeys(all_stored((destination, *sources))))

    async def run(tx: AsyncTransaction) -> Reply:
        union = await _union(await tx.mget(names))
        await tx.put(names[0], stored(union.encode()), keep_ttl=True)
        return OK

    return TransactionCommand(names, run)
