"""Choose the IP address to connect to for an endpoint that has a host name.

ZeroMQ would resolve a name on its only I/O thread, which stalls every connection of the process while the DNS server is
slow. It is therefore given only addresses, which come from `zkv.runtime.transport.resolver`. A link starts with the
first address of a name. If it gets no connection, a background probe tries all addresses and records the one that
works, and the link switches to it.
"""

from __future__ import annotations

import re
import socket
from contextlib import suppress
from functools import partial
from typing import Final

from zkv.core.settings import join_endpoint, split_endpoint
from zkv.errors import SettingError
from zkv.runtime.transport import resolver
from zkv.runtime.workers import Workers

CONNECT_S: Final = 1.0
"""How long a probe waits for each address."""
LOOKUP_S: Final = 0.25
"""How long a new client or a failed probe waits for a lookup, before it relies on the last good addresses."""
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")

_reached: Final[dict[str, str]] = {}
"""The address that last accepted a connection, for each endpoint with a host name."""
_probes: Final = Workers()


def name_in(endpoint: str) -> str | None:
    """Return the endpoint's host name; None if its host is an address, or the endpoint is invalid."""
    try:
        host, _ = split_endpoint(endpoint)
    except SettingError:
        return None
    return host if not resolver.is_address(host) and _NAME.fullmatch(host) else None


def targets(endpoint: str) -> list[str]:
    """Return the endpoint with each known address in place of its name, the best first. Does not block."""
    name = name_in(endpoint)
    if name is None:
        return [endpoint]
    port = split_endpoint(endpoint)[1]
    return [join_endpoint(address, port) for address in _best_first(endpoint, resolver.addresses(name))]


def _best_first(endpoint: str, addresses: tuple[str, ...]) -> list[str]:
    reached = _reached.get(endpoint)
    return sorted(addresses, key=lambda address: address != reached)


def is_pending(endpoint: str) -> bool:
    """Return whether a lookup of the endpoint's name has just started, so that its addresses may be about to change."""
    name = name_in(endpoint)
    return name is not None and resolver.is_pending(name, LOOKUP_S)


def open_connection(endpoint: str) -> socket.socket:
    """Return a TCP connection to the first address of the endpoint that accepts one, and record that address.

    Raises OSError. Among several errors, a timeout is preferred, because a server may still be there, and then a
    refusal.
    """
    host, port = split_endpoint(endpoint)
    resolver.refresh(host)
    errors: dict[str, OSError] = {}
    connection = _connect_any(endpoint, resolver.addresses(host), port, errors)
    if connection is not None:
        return connection
    current = resolver.wait_for_addresses(host, LOOKUP_S)
    connection = _connect_any(endpoint, current, port, errors)
    if connection is not None:
        return connection
    raise max(
        (errors[address] for address in current),
        key=lambda error: (isinstance(error, TimeoutError), isinstance(error, ConnectionError)),
    )


def _connect_any(
    endpoint: str, addresses: tuple[str, ...], port: int, errors: dict[str, OSError]
) -> socket.socket | None:
    """Try the addresses that are not in `errors`, and add the failures to it."""
    for address in _best_first(endpoint, addresses):
        if address not in errors:
            try:
                connection = socket.create_connection((address, port), CONNECT_S)
            except OSError as error:
                errors[address] = error
            else:
                if len(addresses) > 1:
                    _record(endpoint, address)
                return connection
    return None


def _record(endpoint: str, address: str) -> None:
    if _reached.get(endpoint) != address:
        if len(_reached) >= resolver.NAMES_LIMIT:
            _reached.clear()
        _reached[endpoint] = address
        resolver.announce_change()


def search(endpoint: str) -> None:
    """Resolve the endpoint's name again and probe its addresses, both in the background."""
    host, _ = split_endpoint(endpoint)
    resolver.refresh(host)
    if len(resolver.addresses(host)) > 1:
        _probes.submit(endpoint, partial(_probe, endpoint))


def _probe(endpoint: str) -> None:
    with suppress(OSError):
        open_connection(endpoint).close()


def unresolved_reason(endpoints: list[str]) -> str | None:
    """Return the reason for an error message if none of the endpoints has an address yet, and None otherwise."""
    if any(targets(endpoint) for endpoint in endpoints):
        return None
    return f"the DNS lookup of {name_in(endpoints[0])} has not finished: check the DNS server"
