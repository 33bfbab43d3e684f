"""Name the worker's namespace, and warn if its jobs are in another one."""

from __future__ import annotations

import asyncio
import logging
import shlex
from collections.abc import Iterable, Iterator
from typing import Final

from zkv.client import AsyncClient
from zkv.client.internal.keys import user_key
from zkv.client.internal.listing import Listing, listing_steps
from zkv.client.internal.plans import run_plan
from zkv.client.internal.queues import JobSource
from zkv.core.backoff import doubled
from zkv.errors import ZkvError

FIRST_PAUSE_S: Final = 2.0
LONGEST_PAUSE_S: Final = 60.0
"""A check asks every shard, so the pause between two checks doubles up to this length."""
MAX_NAMED: Final = 3

log: Final = logging.getLogger("zkv.worker")


def describe_namespace(namespace: str | None) -> str:
    """Return where a queue is, such as "in the namespace 'shop'"."""
    return f"in the namespace {namespace!r}" if namespace else "outside all namespaces"


class NamespaceCheck:
    """Looks for the jobs of each source in other namespaces, until it has warned or the source has had a job."""

    def __init__(self, kv: AsyncClient, sources: Iterable[JobSource]) -> None:
        self._kv = kv
        self._doubtful = dict.fromkeys(sources)

    def confirm(self, source: JobSource) -> None:
        """Record that a source has had a job in the worker's namespace."""
        self._doubtful.pop(source, None)

    async def run(self) -> None:
        """Keep checking, because the first jobs may be added long after the worker has started."""
        pause_s = FIRST_PAUSE_S
        while self._doubtful:
            await self.check()
            await asyncio.sleep(pause_s)
            pause_s = doubled(pause_s, LONGEST_PAUSE_S)

    async def check(self) -> None:
        """Check once. This sees only the namespaces that the worker may read, and raises no error of the cluster."""
        if not self._doubtful:
            return
        try:
            listing = await run_plan(self._kv, listing_steps(self._kv, None))
        except ZkvError as error:
            log.debug("cannot look for jobs in other namespaces: %s", error)
            return
        if listing.error is not None:  # the worker's own queue may be missing from it
            return
        for source in list(self._doubtful):
            namespaces = sorted(_namespaces_with_jobs(listing, source))
            if not namespaces:
                continue
            del self._doubtful[source]
            if (self._kv.namespace or "") not in namespaces:
                self._warn(source, namespaces[:MAX_NAMED])

    def _warn(self, source: JobSource, namespaces: list[str]) -> None:
        here = describe_namespace(self._kv.namespace)
        there = " and ".join(map(describe_namespace, namespaces))
        option = f"with --namespace {shlex.quote(namespaces[0])}" if namespaces[0] else "without a namespace"
        log.warning(
            "the %s has no jobs %s, but has some %s: to run those, start the worker %s", source, here, there, option
        )


def _namespaces_with_jobs(listing: Listing, source: JobSource) -> Iterator[str]:
    if source.stream is None:
        for queue, summary in listing.queues.items():
            if queue.name == source.name and summary.jobs:
                yield queue.namespace
        return
    for group, counts in listing.groups.items():
        if group.name == source.name and group.stream == user_key(source.stream) and counts.jobs:
            yield group.namespace
