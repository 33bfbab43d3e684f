"""The prefixes of the keys of locks and cached functions, and what an adapter's background threads need."""

from zkv.client.background.forks import this_process
from zkv.client.background.repetition import RETRY_S
from zkv.client.caching.functions import PREFIX as CACHE_PREFIX
from zkv.client.locks.record import LOCK_PREFIX
from zkv.client.locks.stamp import STAMP_PREFIX
