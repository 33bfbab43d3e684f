"""Parse the address of a cluster, as given to `Client`, `--manager`, ZKV_MANAGER and the integrations.

The syntax is `[zkv:// or tcp://]HOST:PORT[,HOST:PORT…][/NAMESPACE][?secret=FILE&timeout_s=SECONDS]`.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from zkv.errors import SettingError, holds_secret

NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")
"""The name of a namespace or a user."""
NAME_RULE: Final = (
    "use 1 to 64 ASCII letters, digits, underscores, dots and dashes, and do not begin with a dot or a dash"
)
_ADDRESS: Final = re.compile(r"(\[[^\[\]/\s]+\]|[^\[\]/@\s]+):(?P<port>[0-9]{1,5})")
_SCHEMES: Final = re.compile(r"(^|,)\s*(zkv|tcp)://", re.IGNORECASE)


class Location(NamedTuple):
    """A parsed cluster address."""

    managers: str
    """Comma-separated `tcp://HOST:PORT` endpoints. Empty for a bare `zkv://`, which selects the default cluster."""
    namespace: str | None = None
    secret: str | None = None
    timeout_s: float | None = None


def parse_location(text: str, name: str = "manager") -> Location:
    """Parse a cluster address. Raises SettingError, whose message refers to the text as `name`."""
    invalid = SettingError(
        f"{name} is {text!r}: write zkv://HOST:PORT, tcp://HOST:PORT or HOST:PORT, for example 127.0.0.1:5550; "
        "separate several managers with commas"
    )
    if not isinstance(text, str):
        raise invalid
    if holds_secret(text):
        raise SettingError(f"{name} contains a secret, but addresses are printed and logged: set ZKV_SECRET instead")
    if "@" in text.partition("?")[0]:  # the text is not quoted, because it may contain a password
        raise SettingError(f"{name} has a user name or a password: zkv takes a secret file instead, as ?secret=FILE")
    place, _, query = text.strip().partition("?")
    hosts, _, path = _SCHEMES.sub(r"\1", place).partition("/")
    addresses = [host.strip() for host in hosts.split(",")] if hosts or not place.lower().startswith("zkv://") else []
    if not all((found := _ADDRESS.fullmatch(address)) and int(found["port"]) <= 65535 for address in addresses):
        raise invalid
    namespace = path.removesuffix("/")
    location = Location(
        ",".join(f"tcp://{address}" for address in addresses), checked_namespace(namespace) if namespace else None
    )
    return _with_options(location, query, name) if query else location


def checked_namespace(namespace: str) -> str:
    """Return the namespace. Raises SettingError if it is not a valid name."""
    if not isinstance(namespace, str) or not NAME.fullmatch(namespace):
        raise SettingError(f"namespace is {namespace!r}: {NAME_RULE}")
    return namespace


def _with_options(location: Location, query: str, name: str) -> Location:
    from urllib.parse import parse_qsl  # imported here, because commands must start quickly

    for option, value in parse_qsl(query, keep_blank_values=True):
        if option == "secret":
            location = location._replace(secret=value)
        elif option == "timeout_s":
            try:
                location = location._replace(timeout_s=float(value))
            except ValueError:
                raise SettingError(f"{name} has timeout_s={value!r}: give a number of seconds") from None
        else:
            raise SettingError(f"{name} has the option {option!r}: a URL takes only secret and timeout_s")
    return location
