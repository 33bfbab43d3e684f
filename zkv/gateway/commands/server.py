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
from zkv.client.internal.cluster import fewest_backups
from zkv.gateway import limits
from zkv.gateway.execution.plans import Action, Plan, TransactionCommand
from zkv.gateway.formats.data import integer
from zkv.gateway.formats.patterns import Pattern
from zkv.gateway.monitoring.traffic import Traffic
from zkv.gateway.monitoring.usage import UsageReader
from zkv.gateway.network.capacity import most_connections
from zkv.gateway.resp.replies import CommandError, Reply, Text
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command
from zkv.runtime.clock import now_s

_Fields = dict[str, object]
_OF_CLUSTER: Final = frozenset(("Memory", "Stats", "Commandstats", "Keyspace"))
"""The sections for which the gateway asks the nodes."""
_MEMORY_SETTINGS: Final = b"maxmemory", b"maxmemory-policy"
_DAY_S: Final = 86_400


def _usage(session: Session) -> UsageReader:
    assert session.account is not None
    return session.account.usage


async def _refresh_usage(session: Session, max_age_s: float = inf) -> None:
    await _usage(session).refresh(session.database.client, max_age_s, session.database_number)


def _size(name: str, size_bytes: int | None) -> _Fields:
    """Return a field in bytes and its form for people, or nothing if the size is unknown."""
    if size_bytes is None:
        return {}
    power = min(max(size_bytes.bit_length() - 1, 0) // 10, 5)
    human = f"{size_bytes / 1024**power:.2f}{'BKMGTP'[power]}" if power else f"{size_bytes}B"
    return {name: size_bytes, f"{name}_human": human}


def _server(session: Session) -> _Fields:
    statistics = session.host.statistics
    system = os.uname()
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
    sessions = session.host.sessions()
    user = session.account.user if session.account else None
    if user and session.host.has_several_users():
        sessions = [other for other in sessions if other.account and other.account.user == user]
    blocked = sum(other.is_blocked for other in sessions)
    return {"connected_clients": len(sessions), "blocked_clients": blocked}


def _memory(session: Session) -> _Fields:
    figures = _usage(session).figures(session.database_number)
    if figures is None:
        return {}
    used = _size("used_memory", figures.used_bytes) | _size("used_memory_peak", figures.peak_bytes)
    return used | _size("maxmemory", figures.limit_bytes) | {"maxmemory_policy": figures.policy}


def _traffic(session: Session) -> Traffic:
    """Return the counters of the whole gateway, or for a user only those of its own credential."""
    user = session.account.user if session.account else None
    is_user = bool(user) and not _usage(session).sees_everything
    return session.traffic if is_user else session.host.accounts.total_traffic()


def _commands(session: Session) -> _Fields:
    fields = _Fields()
    for name, totals in sorted(_traffic(session).commands.items()):
        duration_us = round(1e6 * totals.duration_s)
        times = f"usec={duration_us},usec_per_call={duration_us / totals.calls:.2f}"
        fields[f"cmdstat_{name}"] = f"calls={totals.calls},{times}"
    return fields


def _stats(session: Session) -> _Fields:
    traffic = _traffic(session)
    figures = _usage(session).figures(session.database_number)
    fields: _Fields = {
        "total_connections_received": session.host.statistics.connections,
        "total_commands_processed": sum(totals.calls for totals in traffic.commands.values()),
        "total_net_input_bytes": traffic.input_bytes,
        "total_net_output_bytes": traffic.output_bytes,
        "total_error_replies": traffic.errors,
        "keyspace_hits": traffic.hits,
        "keyspace_misses": traffic.lookups - traffic.hits,
    }
    if figures is not None and figures.expired is not None:
        fields |= {"expired_keys": figures.expired, "evicted_keys": figures.evicted}
    keyspaces = _usage(session).keyspaces
    if keyspaces is not None:
        fields["zkv_keyspace_exact"] = int(keyspaces.is_exact)
        fields["zkv_keyspace_age_seconds"] = int(now_s() - keyspaces.counted_s)
    return fields


def _cpu(session: Session) -> _Fields:
    own = resource.getrusage(resource.RUSAGE_SELF)
    return {"used_cpu_sys": f"{own.ru_stime:.6f}", "used_cpu_user": f"{own.ru_utime:.6f}"}


def _keyspace(session: Session) -> _Fields:
    keyspaces = _usage(session).keyspaces
    if keyspaces is None:
        return {}
    fields = _Fields()
    for number, (keys, expiring, total_ttl_s, _) in keyspaces.by_number.items():
        if keys:
            average_ttl_ms = 1000 * total_ttl_s // expiring if expiring else 0
            fields[f"db{number}"] = f"keys={keys},expires={expiring},avg_ttl={average_ttl_ms}"
    return fields


_SECTIONS: Final[dict[str, Callable[[Session], _Fields]]] = {
    "Server": _server,
    "Clients": _clients,
    "Memory": _memory,
    "Persistence": lambda _: {"loading": 0, "rdb_bgsave_in_progress": 0, "aof_rewrite_in_progress": 0},
    "Stats": _stats,
    "Replication": lambda _: {"role": "master", "connected_slaves": 0},
    "CPU": _cpu,
    "Commandstats": _commands,
    "Cluster": lambda _: {"cluster_enabled": 0},
    "Keyspace": _keyspace,
}


def _section(session: Session, title: str) -> str:
    return f"# {title}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in _SECTIONS[title](session).items())


@command("info", keys=NO_KEYS)
def info(session: Session, *sections: bytes) -> Plan:
    wanted = {section.lower() for section in sections}
    if not wanted or b"default" in wanted:
        wanted.update(title.lower().encode() for title in _SECTIONS if title != "Commandstats")
    is_all = not wanted.isdisjoint((b"all", b"everything"))
    titles = [title for title in _SECTIONS if is_all or title.lower().encode() in wanted]

    def describe() -> Text:
        return Text("\r\n".join(_section(session, title) for title in titles))

    async def run() -> Reply:
        # Libraries send INFO without a section when they connect, and should rarely wait for a census.
        is_monitor = bool(sections) and "Keyspace" in titles
        await _refresh_usage(session, limits.KEYSPACE_AGE_S if is_monitor else limits.UNNAMED_KEYSPACE_AGE_S)
        return describe()

    if _OF_CLUSTER.isdisjoint(titles):
        return describe()
    return Action(run, TransactionCommand((), lambda _: run()))


@command("time", keys=NO_KEYS)
def clock(session: Session) -> Plan:
    return [b"%d" % part for part in divmod(time.time_ns() // 1000, 1_000_000)]


@command("role", "noscript", keys=NO_KEYS)
def role(session: Session) -> Plan:
    return [b"master", 0, []]  # no Redis server replicates a gateway


@command("wait", "noscript", keys=NO_KEYS)
def wait(session: Session, replicas: bytes, timeout_ms: bytes) -> Plan:
    integer(replicas)
    if integer(timeout_ms, "ERR timeout is not an integer or out of range") < 0:
        raise CommandError("ERR timeout is negative")
    # The reply counts only replicas that had each write before it was acknowledged, so there is nothing to wait for.
    return Action(lambda: fewest_backups(session.database.client))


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
            await _refresh_usage(session, limits.UNNAMED_KEYSPACE_AGE_S)
            memory = _usage(session).figures(session.database_number)
            if memory is not None:
                settings.update({b"maxmemory": b"%d" % memory.limit_bytes, b"maxmemory-policy": memory.policy.encode()})
        return {name: settings[name] for name in names if name in settings}

    if len(patterns) >= limits.DESCRIBED_NAMES:
        raise CommandError(f"ERR CONFIG GET accepts at most {limits.DESCRIBED_NAMES:,} patterns")
    return Action(run)
