"""Networks of namespaces with high latency or low bandwidth.

`namespaces.Network` connects its members with a bridge, which adds no delay. Here each member has a TUN device instead,
and a thread of this process forwards the packets. Tests can thus run real TCP, including slow start, at any latency.
Linux has netem for this purpose, but many kernels are built without it.
"""

from __future__ import annotations

import fcntl
import heapq
import os
import random
import select
import struct
import threading
import time
from collections.abc import Collection, Iterator
from typing import Final

from tests.support.namespaces import Network, ip

TUN: Final = "/dev/net/tun"
_TUNSETIFF: Final = 0x400454CA
_IFF_TUN_NO_PI: Final = 0x1001
PACKET: Final = 65_536
QUEUE_S: Final = 1.0
"""Packets that would wait longer than this for a slow link are dropped, as a router does."""


class Distance(Network):
    """A `Network` in which the `far` members (by default all) have a slow link. It does not support partitions.

    Far members are `round_trip_ms` away from all others, and send and receive at most `bytes_per_s`. With `zoned`, they
    are close to each other. `loss` is the fraction of packets that a slow link drops.
    """

    def __init__(
        self,
        *names: str,
        round_trip_ms: float,
        bytes_per_s: float = float("inf"),
        far: Collection[str] | None = None,
        zoned: bool = False,
        loss: float = 0.0,
    ) -> None:
        self._zoned, self._loss = zoned, loss
        self._one_way_s = round_trip_ms / 2000
        self._bytes_per_s = bytes_per_s
        self._far = far
        self._near: set[int] = set()
        """Descriptors of members that are not far."""
        self._tuns: dict[int, int] = {}
        """The TUN descriptors, by the last byte of their address."""
        self._free_s: dict[int, float] = {}
        """For each descriptor, when its link will have transmitted all packets that are queued so far."""
        self._closing = False
        self._carrier = threading.Thread(target=self._carry, daemon=True)
        super().__init__(*names)
        self._carrier.start()

    def add(self, name: str) -> None:
        """Add a member."""
        number = self._numbers[name] = len(self._numbers) + 1
        own = self.path_of(name).name
        ip("netns", "add", own)
        with self.entered(name):
            tun = os.open(TUN, os.O_RDWR | os.O_NONBLOCK)
            fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH", b"eth0", _IFF_TUN_NO_PI))
        ip("-n", own, "address", "add", f"{self.address_of(name)}/24", "dev", "eth0")
        ip("-n", own, "link", "set", "lo", "up")
        ip("-n", own, "link", "set", "eth0", "up", "txqueuelen", "10000")
        self._free_s[tun] = 0.0
        if self._far is not None and name not in self._far:
            self._near.add(tun)
        self._tuns[number] = tun

    def close(self) -> None:
        """Remove all members. Idempotent."""
        self._closing = True
        if self._carrier.is_alive():
            self._carrier.join()
        while self._tuns:
            os.close(self._tuns.popitem()[1])
        super().close()

    def _carry(self) -> None:
        in_flight: list[tuple[float, int, int, bytes]] = []
        count = 0
        while not self._closing:
            wait_s = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else 1.0
            ready, _, _ = select.select(list(self._tuns.values()), [], [], min(wait_s, 0.05))
            for tun in ready:
                for packet in _packets(tun):
                    to = self._tuns.get(packet[19]) if packet[0] >> 4 == 4 else None  # last byte of the destination
                    if to is None:
                        continue
                    due_s = time.monotonic()
                    if not ({tun, to} <= self._near or (self._zoned and self._near.isdisjoint((tun, to)))):
                        narrow = to if tun in self._near else tun
                        self._free_s[narrow] = max(due_s, self._free_s[narrow]) + len(packet) / self._bytes_per_s
                        if self._free_s[narrow] > due_s + QUEUE_S or random.random() < self._loss:
                            continue
                        due_s = self._free_s[narrow] + self._one_way_s
                    count += 1
                    heapq.heappush(in_flight, (due_s, count, to, packet))
            while in_flight and in_flight[0][0] <= time.monotonic():
                _, _, to, packet = heapq.heappop(in_flight)
                os.write(to, packet)


def _packets(tun: int, most: int = 64) -> Iterator[bytes]:
    """Yield up to `most` packets that a member has sent."""
    for _ in range(most):
        try:
            yield os.read(tun, PACKET)
        except BlockingIOError:
            return
