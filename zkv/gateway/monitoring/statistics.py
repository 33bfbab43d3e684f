"""What a gateway counts for INFO."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field

from zkv.runtime.clock import now_s


@dataclass(slots=True)
class Statistics:
    """The counters since the start of one gateway."""

    run_id: str = field(default_factory=lambda: secrets.token_hex(20))
    started_s: float = field(default_factory=now_s)
    connections: int = 0
