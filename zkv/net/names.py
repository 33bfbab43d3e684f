"""Chooses between IPv4 and IPv6 for endpoints that have a host name.

ZeroMQ tries only one address of a name: an IPv4 address by default, and an IPv6 address if the socket has the option
IPV6 and the name has one. Neither setting reaches every server. So a link starts with IPv4. If it gets no connection, a
probe tries all addresses of the name and records the family that worked, and the link connects again with that one.
Probes run in other threads, because a name lookup blocks. ZeroMQ still looks up the name for each connection, so it
follows an address that changes.
"""

from __future__ import annotations

import _thread
import socket
from contextlib import suppress
from typing import Final

from zkv.core.settings import split_endpoint
from zkv.errors import SettingError

CONNECT_S: Final = 1.0
"""How long a probe waits for each address."""
ADDRESSES_LIMIT: Final = 8
"""Most addresses of one family that a probe tries."""
ENDPOINTS_LIMIT: Final = 16_384

_ipv6_endpoints: Final[set[str]] = set()
"""Endpoints with a host name that were last reached over IPv6."""


def has_name(endpoint: str) -> bool:
    """Return whether the endpoint's host is a name rather than an address."""
    host = endpoint.removeprefix("tcp://").rpartition(":")[0]
    return ":" not in host and not host.replace(".", "").isdecimal()


def uses_ipv6(endpoint: str) -> bool:
    """Return whether a connection to the endpoint should use IPv6. Does not block."""
    return endpoint.startswith("tcp://[") or endpoint in _ipv6_endpoints


def open_connection(endpoint: str) -> socket.socket:
    """Return a TCP connection to the first address of the endpoint that accepts one, and record its family.

    Raises OSError. Of several errors it raises a timeout first, because a server may be there, and then a refusal.
    """
    host, port = split_endpoint(endpoint)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except UnicodeError as error:
        raise socket.gaierror(socket.EAI_NONAME, "it is not a valid host name") from error
    errors: list[OSError] = []
    for ipv6 in (True, False) if uses_ipv6(endpoint) else (False, True):
        addresses = [one for one in found if (one[0] == socket.AF_INET6) == ipv6]
        for *_, address in addresses[:ADDRESSES_LIMIT]:
            # The address of a link-local name is incomplete without its interface.
            scope = f"%{address[3]}" if len(address) == 4 and address[3] else ""
            try:
                connection = socket.create_connection((f"{address[0]}{scope}", port), CONNECT_S)
            except OSError as error:
                errors.append(error)
            else:
                _record(endpoint, ipv6=ipv6)
                return connection
    raise max(errors, key=lambda error: (isinstance(error, TimeoutError), isinstance(error, ConnectionError)))


def probe_family(endpoint: str) -> None:
    """Find out in a new thread which family reaches the endpoint; `uses_ipv6` then gives the result."""

    def probe() -> None:
        with suppress(OSError, SettingError):
            open_connection(endpoint).close()

    with suppress(RuntimeError):  # no thread can be started: the caller probes again later
        _thread.start_new_thread(probe, ())


def _record(endpoint: str, *, ipv6: bool) -> None:
    if not ipv6:
        _ipv6_endpoints.discard(endpoint)
    elif has_name(endpoint):
        if len(_ipv6_endpoints) >= ENDPOINTS_LIMIT:
            _ipv6_endpoints.clear()
        _ipv6_endpoints.add(endpoint)
