"""The commands that describe the server."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable

from zkv import __version__
from zkv.gateway import limits
from zkv.gateway.capacity import most_connections
from zkv.gateway.patterns import Pattern
from zkv.gateway.plans import Action, Plan
from zkv.gateway.resp.replies import CommandError, Reply, Text
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command

_BITS = sys.maxsize.bit_length() + 1
_SERVER = ["redis_version:7.0.0", f"zkv_version:{__version__}", "redis_mode:standalone", f"arch_bits:{_BITS}"]


def _clients(session: Session) -> list[str]:
    sessions = session.host.sessions()
    return [f"connected_clients:{len(sessions)}", f"blocked_clients:{sum(other.is_blocked for other in sessions)}"]


_SECTIONS: dict[str, Callable[[Session], list[str]]] = {
    "Server": lambda _: _SERVER,
    "Clients": _clients,
    "Persistence": lambda _: ["loading:0"],
    "Replication": lambda _: ["role:master"],
    "Cluster": lambda _: ["cluster_enabled:0"],
}


@command("info", keys=NO_KEYS)
def info(session: Session, *sections: bytes) -> Plan:
    wanted = {section.lower() for section in sections}
    is_all = not wanted or not wanted.isdisjoint((b"all", b"default", b"everything"))
    titles = [title for title in _SECTIONS if is_all or title.lower().encode() in wanted]
    return Text("\r\n".join("\r\n".join([f"# {title}", *_SECTIONS[title](session), ""]) for title in titles))


@command("time", keys=NO_KEYS)
def clock(session: Session) -> Plan:
    return [b"%d" % part for part in divmod(time.time_ns() // 1000, 1_000_000)]


@command("config|get", "noscript", keys=NO_KEYS)
def config_get(session: Session, pattern: bytes, *patterns: bytes) -> Plan:
    """Report only the settings of Redis that have a true value for a gateway."""
    settings = {
        b"cluster-enabled": b"no",
        b"databases": b"%d" % limits.DATABASES,
        b"maxclients": b"%d" % most_connections(),
        b"notify-keyspace-events": b"",
        b"timeout": b"0",
    }

    async def run() -> Reply:
        names = []
        for text in dict.fromkeys((pattern, *patterns)):
            names += await Pattern(text.lower()).select(list(settings))
            await asyncio.sleep(0)  # compiling is slow
        return {name: settings[name] for name in names}

    if len(patterns) >= limits.DESCRIBED_NAMES:
        raise CommandError(f"ERR CONFIG GET accepts at most {limits.DESCRIBED_NAMES:,} patterns")
    return Action(run)
