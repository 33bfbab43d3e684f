"""Give each host a client, and interrupt the tasks that use it."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from functools import partial
from typing import Any

from tests.simulator.hosts.host import Host, current_host
from tests.simulator.hosts.part import Activity, HostPart
from tests.simulator.hosts.substitutes import MANAGER_ADDRESS
from zkv import AsyncClient


class Programs(HostPart):
    """The hosts of a run, whose tasks share one client each."""

    noun = "programs"

    def prepare(self) -> None:
        super().prepare()
        self._clients: dict[Host, AsyncClient] = {}
        self._namespace = self.rng.choice(("recipes", "recipes", "{recipes}"))
        self.sim.separate_namespaces.add(self._namespace)
        self._cancel_share = self.rng.choice((0.0, 0.1, 0.3))

    def new_host(self) -> Host:
        host = super().new_host()
        host.rate = self.sim.clock_rates[0]  # locks assume one rate for all clients, and the slowest is the hardest
        self._clients[host] = self.new_client()
        return host

    def new_client(self, **options: Any) -> AsyncClient:
        """Return another client. With the default options, it shares the connection of its host's client."""
        options.setdefault("timeout_s", self.timeout_s)
        return AsyncClient(MANAGER_ADDRESS, namespace=self._namespace, secret="", **options)

    @property
    def kv(self) -> AsyncClient:
        """The client of the current host."""
        return self._clients[current_host()]

    async def cancel_soon(self, work: Coroutine[Any, Any, object]) -> bool:
        """Run `work` in a task that is cancelled once or twice at random moments. Return whether that has ended it."""
        task = asyncio.create_task(work)
        for _ in range(self.rng.choice((1, 2))):
            task.get_loop().call_later(self.moment_s(), task.cancel)
        await asyncio.wait([task])
        if task.cancelled():
            self.sim.counters["tasks cancelled"] += 1
        else:
            task.result()
        return task.cancelled()

    async def interrupt(self, activity: Activity) -> None:
        """Run an activity, and sometimes cancel it or pause its host in the middle."""
        if self.rng.random() < 0.01:
            self.sim.clock.after(1000 * self.moment_s(), partial(self.pause, current_host()))
        if self.rng.random() < self._cancel_share:
            await self.cancel_soon(activity())
        else:
            await activity()
