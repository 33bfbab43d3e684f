"""Clients for frameworks that name a cluster in their settings.

These make a backend for each thread or request, and close none. So the clients belong to the process.
"""

from __future__ import annotations

from inspect import signature
from typing import Any
from urllib.parse import parse_qsl

from zkv.client import Client
from zkv.errors import UsageError

_OPTIONS = signature(Client).parameters.keys() - {"manager"}
_clients: dict[object, Client] = {}


def client_at(location: str | list[str] | None, **options: Any) -> Client:
    """This process's client with these options of `Client`. Raises UsageError.

    `location`: what `Client` takes as its manager, a list of managers, or `zkv://A:1,B:2?secret=FILE&timeout_s=5`. If
    it names no manager, the cluster is found as by `Client()`.
    """
    managers, _, query = (location if isinstance(location, str) else ",".join(location or ())).partition("?")
    for name, text in parse_qsl(query, keep_blank_values=True):
        if name not in ("secret", "timeout_s"):
            raise UsageError(f"{location!r} has the option {name!r}: a URL takes secret and timeout_s")
        options[name] = text if name == "secret" else float(text)
    managers = managers.replace("zkv://", "").removeprefix("tcp://").rstrip("/")
    if "://" in managers.replace("tcp://", ""):
        raise UsageError("a cluster is named as zkv://HOST:PORT, or as zkv:// for the one that Client() finds")
    if unknown := options.keys() - _OPTIONS:
        raise UsageError(f"zkv has no option {min(unknown)!r}: there are {', '.join(sorted(_OPTIONS))}")
    key = managers, frozenset(options.items())
    return _clients.get(key) or _clients.setdefault(key, Client(f"tcp://{managers}" if managers else None, **options))


def close_all() -> None:
    """Close them, as a test does whose cluster ends. Backends that were made before are of no use any more."""
    while _clients:
        _clients.popitem()[1].close()


def is_counter(value: Any) -> bool:
    """Whether nodes can add to this value, so that a cache must not pickle it."""
    return type(value) is int and -(2**63) <= value < 2**63
