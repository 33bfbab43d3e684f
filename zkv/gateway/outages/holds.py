"""Hold commands while the cluster is unavailable, so that a client sees what it would see of a paused Redis.

No error keeps every worker alive. Celery recovers from a closed connection and from LOADING, but exits on TRYAGAIN. RQ
recovers from the first two only while it is idle, and arq from none. All of them wait for a reply that is late.
"""

from __future__ import annotations

from typing import Literal

HoldMode = Literal["always", "never"]


class Dropped(Exception):
    """A connection must be closed after the replies that it has, and must execute nothing more."""
