"""Waits for the items of collections, watches a set of keys, and keeps such long polls apart from other calls."""

from zkv.client.sync_client import Client
from zkv.client.waits.interests import Alarm, Item, wait_in_task
from zkv.client.waits.key_watch import KeyWatch
from zkv.client.waits.polls import Row
from zkv.runtime.client.sync_connection import Connection


class PollingClient(Client):
    """A client that does not share its connection with ordinary clients."""

    def _connect(self, *, aside: int = 0) -> Connection:
        return super()._connect(aside=-1 - aside)
