"""Says in plain words how a cluster is, and what has happened to it (pure)."""

from __future__ import annotations

import re
from collections import Counter, deque
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from zkv.core.manager.membership.disk_reports import describe
from zkv.text.render import counted

KEPT: Final = 200
_FAILURES: Final = {"death": "died", "down": "fell silent", "isolated": "was cut off"}
_STEPS: Final = ("move", "fill", "handover")
"""Come by the dozen, and are told as one."""
_COPIES: Final = ("no copy", "one copy", "two copies", "three copies", "four copies", "five copies")
SUSPECTED_MS: Final = 1500
"""A node that has died so long after a silence began has spoken in between, or it had been taken for down."""
CAUSED_MS: Final = 10_000
"""An older failure has nothing to do with a takeover."""


class Happening(NamedTuple):
    """An event of the manager, or several."""

    time_ms: int
    kind: str
    text: str
    writes: str = "writes went on"
    """What writes have noticed of it."""
    node: str = ""


def duration(time_ms: float) -> str:
    for unit, size in (("days", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1000)):
        if time_ms >= 2 * size:
            return f"{time_ms / size:.0f} {unit}"
    return f"{time_ms / 1000:.2g} s" if time_ms >= 1000 else f"{max(0, time_ms):.0f} ms"


class Story:
    """That of one cluster. Tell it each event once, in order."""

    def __init__(self) -> None:
        self.happenings: deque[Happening] = deque(maxlen=KEPT)
        self.counts: Counter[str] = Counter()
        self._failures: dict[str, Happening] = {}
        """Node -> how it has failed, since the cluster was last healthy."""
        self._silent_ms: dict[str, int] = {}
        """Node that was suspected -> when it was heard last."""
        self._unserved: dict[Happening, int] = {}
        """Failure -> since when writes wait for it."""
        self._steps: Counter[str] = Counter()
        self._healing = 0, 0.0, 0
        """The most shards that lacked a copy, when that was seen, and the keys that had been sent by then."""

    def tell(self, event: Mapping[str, Any]) -> None:
        kind, time_ms, node = event["kind"], event["time_ms"], event.get("node", "")
        text = re.sub(r"\b(\d+(?:\.\d)?) ms\b", lambda took: duration(float(took[1])), event["text"])
        one = Happening(time_ms, kind, re.sub(r" \([0-9a-f]{16}\)", "", text), node=node)
        self.counts[kind] += 1
        if kind == "suspect":
            self._silent_ms[node] = time_ms - event["silence_ms"]
            one = one._replace(writes="its writes may have waited")
        elif kind in _FAILURES and node not in self._failures:
            self._failures[node] = one = one._replace(writes="no takeover has followed")
            heard_ms = self._silent_ms.pop(node, 0)
            was_silent = heard_ms and (kind == "down" or time_ms - heard_ms < SUSPECTED_MS)
            self._unserved[one] = heard_ms if was_silent else time_ms
        elif kind == "takeover":
            one = one._replace(writes=self._served(time_ms, time_ms - event["duration_ms"]))
        elif kind in ("lost", "reset"):
            one = one._replace(writes="their writes fail" if kind == "lost" else "their keys are gone")
        elif kind in ("back", "join"):
            self._failures.pop(node, None)
        elif kind == "formed":
            self.happenings.clear()  # only joins
            one = one._replace(writes="writes began")
        elif kind == "healed":
            self._failures.clear()
            self._unserved.clear()
        elif kind in _STEPS and "shards" in event:
            one = self._merged(one, event["shards"])
        self.happenings.append(one)

    def _served(self, time_ms: int, decided_ms: float) -> str:
        """Note at the failures that a takeover has ended how long they lasted."""
        causes = {one: since for one, since in self._unserved.items() if decided_ms - one.time_ms < CAUSED_MS}
        about = "about" if causes and all(one.kind != "isolated" for one in causes) else "at least"
        writes = f"writes interrupted for {about} {duration(time_ms - min([decided_ms, *causes.values()]))}"
        for place, one in enumerate(list(self.happenings)):
            if one in causes:
                self.happenings[place] = one._replace(writes=writes)
        self._unserved.clear()
        return writes

    def _merged(self, one: Happening, shards: int) -> Happening:
        if self.happenings and self.happenings[-1].kind == "fill":
            one = one._replace(time_ms=self.happenings.pop().time_ms)
        else:
            self._steps.clear()
        self._steps[one.kind] += shards
        done = [f"{counted(self._steps['fill'], 'copy', 'copies')} made"] * bool(self._steps["fill"])
        done += [f"{counted(self._steps['handover'], 'shard')} handed over"] * bool(self._steps["handover"])
        return Happening(one.time_ms, "fill", ", ".join(done) or "copies begin to move")

    def sentence(self, status: Mapping[str, Any], now_ms: float) -> str:
        """Is it well? To be called with each status."""
        health, copies, lost = status["health"], status["replicas"], status["lost_shards"]
        progress = self._progress(status, now_ms)
        if health == "forming":
            return f"forming: {len(status['nodes'])} of {status['expected_nodes']} nodes have joined"
        if health == "healthy":
            parts = [f"healthy: {_COPIES[copies] if copies < len(_COPIES) else f'{copies} copies'} of everything"]
            parts += [f"{name} is being drained" for name in status["draining"][:3]]
            full = [
                one["name"]
                for one in status["nodes"]
                if one["bytes"] - one["loose_bytes"] >= 0.95 * one["limit_bytes"] > 0
            ]
            parts += [f"but {', '.join(full[:3])} out of memory"] * bool(full and status["eviction"] == "none")
            return "; ".join(parts + ["copies move for balance"] * bool(status["moving"]["shards"] and len(parts) == 1))
        failed = [*self._failures.values()]
        parts = [
            f"{one.node} {_FAILURES[one.kind]} {duration(max(1000, now_ms - one.time_ms))} ago" for one in failed[-2:]
        ]
        parts += [f"{len(failed) - 2} more failed before"] * (len(failed) > 2)
        if unserved := lost + status["withheld_shards"]:
            parts.insert(0, f"{unserved} of {status['shards']} shards are NOT served")
        elif status["recovery"]:
            parts.append(status["recovery"])
        else:
            whose = "all" if not failed else "its" if len(failed) == 1 else "their"
            parts.append(
                "others are taking over" if self._unserved and status["inactive_shards"] else f"{whose} keys are served"
            )
        parts += [describe(one["name"], one["disk_trouble"]) for one in status["nodes"] if one.get("disk_trouble")][:2]
        if health == "degraded" and status["short_shards"]:
            parts.append(f"{counted(status['short_shards'], 'shard lacks', 'shards lack')} a copy until you add a node")
            parts += ["only ONE node is left"] * (sum(one["state"] == "up" for one in status["nodes"]) == 1)
        elif progress:
            parts.append(progress)
        return "; ".join(parts)

    def _progress(self, status: Mapping[str, Any], now_ms: float) -> str:
        short, moving = status["short_shards"] - status["lost_shards"], status["moving"]
        if short <= 0 or short > self._healing[0] or status["health"] == "degraded":
            self._healing = short, now_ms, moving["fill_keys"]
        most, began_ms, sent = self._healing
        if short <= 0:
            return ""
        done, left = (moving["fill_keys"] - sent, moving["left_keys"]) if moving["left_keys"] else (most - short, short)
        rest = f", about {duration(max(1000, (now_ms - began_ms) * left / done))} left" if done > 0 else ""
        return f"{most - short} of {most} copies made anew{rest}"
