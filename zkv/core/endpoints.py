"""Parse and check the endpoints and ports in settings."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from zkv.errors import SettingError

DEFAULT_PORT: Final = 5550
DEFAULT_MANAGER: Final = f"tcp://127.0.0.1:{DEFAULT_PORT}"
WILDCARDS: Final = frozenset({"*", "0.0.0.0", "::"})
LOCAL_NODES: Final = "local_nodes"
"""An entry in the settings of a WELCOME, and in a STATUS, that is true if all nodes share the manager's addresses.

A peer then reaches each node at the host at which it reaches the manager. That also works through the published ports
of a container, where the address that a node advertises does not.
"""


def split_endpoint(endpoint: str, name: str = "the endpoint") -> tuple[str, int]:
    """Split `tcp://HOST:PORT` into host and port. Port 0 means any free port.

    Raises SettingError, whose message refers to the endpoint as `name`.
    """
    scheme, _, rest = endpoint.partition("://")
    host, _, port = rest.rpartition(":")
    has_host = scheme == "tcp" and host != ""
    is_number = port.isascii() and port.isdigit()
    if not has_host or not is_number or int(port) > 65535:
        raise SettingError(f"{name} is {endpoint!r} but must be tcp://HOST:PORT, for example {DEFAULT_MANAGER}")
    return host.removeprefix("[").removesuffix("]"), int(port)


def join_endpoint(host: str, port: int) -> str:
    """Return the endpoint `tcp://HOST:PORT`; the inverse of `split_endpoint`."""
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def ports_in(port_range: str) -> range:
    """Return the ports from FIRST to LAST in the text `FIRST-LAST`. Raises SettingError."""
    found = re.fullmatch(r"([0-9]{1,5})-([0-9]{1,5})", port_range)
    if not (found and 0 < int(found[1]) <= int(found[2]) <= 65535):
        raise SettingError(f"port_range is {port_range!r} but must be FIRST-LAST, for example 5560-5579")
    return range(int(found[1]), int(found[2]) + 1)


@lru_cache(maxsize=8192)  # the manager calls this for every member on each JOIN
def is_loopback(endpoint: str) -> bool:
    """Return whether `endpoint` is a loopback address, which other machines cannot reach."""
    return re.fullmatch(r"tcp://(127(\.\d+){3}|localhost|\[::1\]):\d+", endpoint) is not None


def check_connectable(name: str, endpoint: str) -> None:
    """Raise SettingError unless `endpoint`, the value of the setting `name`, has a specific host and port."""
    host, port = split_endpoint(endpoint, name)
    if port == 0 or host in WILDCARDS:
        raise SettingError(f"{name} is {endpoint}, which cannot be connected to: give a specific host and port")


def managers_in(text: str) -> list[str]:
    """Split `tcp://A:1,tcp://B:2` or `tcp://A:1,B:2` into distinct endpoints, without validating them."""
    first, *others = map(str.strip, text.split(","))
    return list(dict.fromkeys([first, *(address if "://" in address else f"tcp://{address}" for address in others)]))


def check_managers(text: str) -> None:
    """Raise SettingError unless `text` lists one or more valid manager endpoints."""
    for endpoint in managers_in(text):
        check_connectable("manager", endpoint)
