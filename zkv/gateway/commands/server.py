"""The commands that describe the server. A field or setting of Redis that has no true value here is left out."""

from __future__ import annotations

import asyncio
import os
import resource
import sys
import time
from collections.abc import Callable
from math import inf
from typing import Final

from zkv import __version__
from zkv.gateway import limits
from zkv.gateway.capacity import most_connections
from zkv.gateway.patterns import Pattern
from zkv.gateway.plans import Action, Plan, TransactionCommand
from zkv.gateway.resp.replies import CommandError, Reply, Text
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command
from zkv.gateway.usage import UsageReader
from zkv.runtime.clock import now_s

_Fields = dict[str, object]
_OF_CLUSTER: Final = frozenset(("Memory", "Stats", "Keyspace"))
"""The sections for which the gateway asks the nodes."""
_MEMORY_SETTINGS: Final = b"maxmemory", b"maxmemory-policy"
_DAY_S: Final = 86_400


def _usage(session: Session) -> UsageReader:
    assert session.account is not None
    return session.account.usage


async def _refresh_usage(session: Session, max_age_s: float = inf) -> None:
    await _usage(session).refresh(session.database.client, max_age_s)


def _size(name: str, size_bytes: int) -> _Fields:
    """Return a field in bytes, and its form for people."""
    power = min(max(size_bytes.bit_length() - 1, 0) // 10, 5)
    human = f"{size_bytes / 1024**power:.2f}{'BKMGTP'[power]}" if power else f"{size_bytes}B"
    return {name: size_bytes, f"{name}_human": human}


def _server(session: Session) -> _Fields:
    statistics, system = session.host.statistics, os.uname()
    uptime_s = int(now_s() - statistics.started_s)
    return {
        "redis_version": "7.0.0",
        "zkv_version": __version__,
        "redis_mode": "standalone",
        "os": f"{system.sysname} {system.release} {system.machine}",
        "arch_bits": sys.maxsize.bit_length() + 1,
        "process_id": os.getpid(),
        "run_id": statistics.run_id,
        "tcp_port": session.host.port,
        "server_time_usec": time.time_ns() // 1000,
        "uptime_in_seconds": uptime_s,
        "uptime_in_days": uptime_s // _DAY_S,
    }


def _clients(session: Session) -> _Fields:
    sessions, user = session.host.sessions(), session.account and session.account.user
    if user and session.host.has_several_users():
        sessions = [other for other in sessions if other.account and other.account.user == user]
    return {"connected_clients": len(sessions), "blocked_clients": sum(other.is_blocked for other in sessions)}


def _memory(session: Session) -> _Fields:
    usage, fields = _usage(session), _Fields()
    if usage.memory is None:
        return fields
    if (totals := usage.memory.totals) is not None:
        fields |= _size("used_memory", totals.used_bytes) | _size("used_memory_peak", totals.peak_bytes)
    elif usage.keyspaces is not None:
        fields |= _size("used_memory", usage.keyspaces.used_bytes)
    return fields | _size("maxmemory", usage.memory.limit_bytes) | {"maxmemory_policy": usage.memory.policy}


def _stats(session: Session) -> _Fields:
    statistics, memory = session.host.statistics, _usage(session).memory
    fields: _Fields = {
        "total_connections_received": statistics.connections,
        "total_commands_processed": statistics.commands,
    }
    if memory is not None and memory.totals is not None:
        fields |= {"expired_keys": memory.totals.expired, "evicted_keys": memory.totals.evicted}
    if (keyspaces := _usage(session).keyspaces) is not None:
        fields["zkv_keyspace_exact"] = int(keyspaces.is_exact)
        fields["zkv_keyspace_age_seconds"] = int(now_s() - keyspaces.counted_s)
    return fields


def _cpu(session: Session) -> _Fields:
    own = resource.getrusage(resource.RUSAGE_SELF)
    return {"used_cpu_sys": f"{own.ru_stime:.6f}", "used_cpu_user": f"{own.ru_utime:.6f}"}


def _keyspace(session: Session) -> _Fields:
    keyspaces = _usage(session).keyspaces
    return {
        f"db{number}": f"keys={keys},expires={expiring},avg_ttl={expiring and 1000 * total_ttl_s // expiring}"
        for number, (keys, expiring, total_ttl_s, _) in (keyspaces.by_number.items() if keyspaces else ())
        if keys
    }


_SECTIONS: Final[dict[str, Callable[[Session], _Fields]]] = {
    "Server": _server,
    "Clients": _clients,
    "Memory": _memory,
    "Persistence": lambda _: {"loading": 0, "rdb_bgsave_in_progress": 0, "aof_rewrite_in_progress": 0},
    "Stats": _stats,
    "Replication": lambda _: {"role": "master", "connected_slaves": 0},
    "CPU": _cpu,
    "Cluster": lambda _: {"cluster_enabled": 0},
    "Keyspace": _keyspace,
}


def _section(session: Session, title: str) -> str:
    return f"# {title}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in _SECTIONS[title](session).items())


@command("info", keys=NO_KEYS)
def info(session: Session, *sections: bytes) -> Plan:
    wanted = {section.lower() for section in sections}
    is_all = not wanted or not wanted.isdisjoint((b"all", b"default", b"everything"))
    titles = [title for title in _SECTIONS if is_all or title.lower().encode() in wanted]

    def describe() -> Reply:
        return Text("\r\n".join(_section(session, title) for title in titles))

    async def run() -> Reply:
        # Libraries send INFO without a section when they connect, and should rarely wait for a census.
        is_monitor = bool(sections) and "Keyspace" in titles
        await _refresh_usage(session, limits.KEYSPACE_AGE_S if is_monitor else limits.UNNAMED_KEYSPACE_AGE_S)
        return describe()

    return describe() if _OF_CLUSTER.isdisjoint(titles) else Action(run, TransactionCommand((), lambda _: run()))


@command("time", keys=NO_KEYS)
def clock(session: Session) -> Plan:
    return [b"%d" % part for part in divmod(time.time_ns() // 1000, 1_000_000)]


@command("config|get", "noscript", keys=NO_KEYS)
def config_get(session: Session, pattern: bytes, *patterns: bytes) -> Plan:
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
            names += await Pattern(text.lower()).select([*settings, *_MEMORY_SETTINGS])
            await asyncio.sleep(0)  # compiling is slow
        if any(name in _MEMORY_SETTINGS for name in names):
            await _refresh_usage(session)
            if (memory := _usage(session).memory) is not None:
                settings.update({b"maxmemory": b"%d" % memory.limit_bytes, b"maxmemory-policy": memory.policy.encode()})
        return {name: settings[name] for name in names if name in settings}

    if len(patterns) >= limits.DESCRIBED_NAMES:
        raise CommandError(f"ERR CONFIG GET accepts at most {limits.DESCRIBED_NAMES:,} patterns")
    return Action(run)
