"""Per-process clients for frameworks that name a cluster in their settings.

These frameworks create a backend for each thread or request and never close it, so all backends of a process share
their clients.
"""

from __future__ import annotations

from inspect import signature
from typing import Any

from zkv.client import Client
from zkv.client.internal.waits import PollingClient
from zkv.core.durations import seconds
from zkv.core.locations import parse_location
from zkv.errors import UsageError

OPTIONS = signature(Client).parameters.keys() - {"manager"}
_clients: dict[object, Client] = {}
"""Safe to inherit through any fork: it has no lock, and each client compares the pid and reconnects by itself."""


def polling_client_at(location: str | None) -> Client:
    """Return this process's client for long polls in background threads.

    It has a connection of its own, because a poll in flight keeps the other calls of a connection off the fast path.
    """
    return _shared(PollingClient, *client_arguments(location))


def client_at(location: str | list[str] | None, **options: Any) -> Client:
    """Return this process's client for `location` and the given `Client` options. Raise UsageError if they are invalid.

    `location` is an address that `Client` accepts, such as `zkv://A:1,B:2/shop?secret=FILE`, or a list of such
    addresses. If it names no manager, the cluster is discovered as by `Client()`.
    """
    return _shared(Client, *client_arguments(location, **options))


def _shared(kind: type[Client], managers: str | None, options: dict[str, Any]) -> Client:
    key = kind, managers, frozenset(options.items())
    return _clients.get(key) or _clients.setdefault(key, kind(managers, **options))


def client_arguments(location: str | list[str] | None, **options: Any) -> tuple[str | None, dict[str, Any]]:
    """Return the managers, and `options` merged with the options in `location`. Raise UsageError if they conflict."""
    unknown = options.keys() - OPTIONS
    if unknown:
        raise UsageError(f"unknown zkv option {min(unknown)!r}: valid options are {', '.join(sorted(OPTIONS))}")
    if "timeout_s" in options:
        options["timeout_s"] = seconds(options["timeout_s"])
    managers = []
    for text in [location] if isinstance(location, str) else location or ():
        is_unnamed = isinstance(text, str) and not text.partition("?")[0]
        found = parse_location(f"zkv://{text}" if is_unnamed else text, "the cluster's location")._asdict()
        managers.append(found.pop("managers"))
        for name, value in found.items():
            if value is None:
                continue
            if options.get(name) not in (None, value):
                raise UsageError(f"{name} is given as {options[name]!r}, and as {value!r} in {text!r}: remove one")
            options[name] = value
    return ",".join(filter(None, managers)) or None, options


def close_all() -> None:
    """Close all shared clients, for example when a test stops its cluster. Existing backends become unusable."""
    while _clients:
        _clients.popitem()[1].close()


def is_counter(value: Any) -> bool:
    """Return whether nodes can increment this value, in which case a cache must store it without pickling."""
    return type(value) is int and -(2**63) <= value < 2**63
