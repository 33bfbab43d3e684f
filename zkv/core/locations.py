"""Parse the address of a cluster, as given to `Client`, `--manager`, ZKV_MANAGER and the integrations.

The syntax is `[zkv:// or tcp://]HOST:PORT[,HOST:PORT…][/NAMESPACE][?secret=FILE&timeout_s=SECONDS]`. In an address that
begins with `zkv://`, a host without a port has the default port. Other forms need the port, so that a stray word is not
taken for the name of a host.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from zkv.core.durations import parse_duration
from zkv.core.endpoints import DEFAULT_PORT
from zkv.errors import SettingError, holds_secret

NAME_CHARS: Final = 64
NAME: Final = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9_.-]{{0,{NAME_CHARS - 1}}}")
"""The name of a user, or of a namespace whose keys are spread over all shards."""
NAME_RULE: Final = (
    f"use 1 to {NAME_CHARS} ASCII letters, digits, underscores, dots and dashes, and do not begin with a dot or a dash"
)
NAMESPACE: Final = re.compile(rf"{NAME.pattern}|(?=.{{3,{NAME_CHARS}}}\Z)\{{{NAME.pattern}\}}(?:\.[A-Za-z0-9_.-]+)?")
"""The name of any namespace. That of a one-shard namespace is a `NAME` in braces, and optionally a dot and more."""
_BRACES_RULE: Final = (
    "to keep a namespace in one shard, put its name in braces, as in {shop} or {shop}.1; "
    f"the name may have {NAME_CHARS} characters including the braces"
)
GATEWAY_NAMESPACE: Final = "redis"
"""The default namespace of a gateway's database 0."""
_GATEWAY_NAMESPACE_CHARS: Final = NAME_CHARS - len(".15")
_ADDRESS: Final = re.compile(r"(\[[^\[\]/\s]+\]|[^\[\]/@\s]+):(?P<port>[0-9]{1,5})")
_HOST_WITHOUT_PORT: Final = re.compile(r"\[[^\[\]/\s]+\]|(?![0-9]+\Z)[\w.-]+")
"""A number alone is a port whose host was forgotten."""
_ENCODED_BRACE: Final = re.compile("%(7[BD])", re.IGNORECASE)
"""Braces are the only characters of a namespace that a URL library percent-encodes."""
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
        "separate several addresses with commas"
    )
    if not isinstance(text, str):
        raise invalid
    if holds_secret(text):
        raise SettingError(f"{name} contains a secret, but addresses are printed and logged: set ZKV_SECRET instead")
    if "@" in text.partition("?")[0]:  # the text is not quoted, because it may contain a password
        raise SettingError(f"{name} has a user name or a password: zkv takes a secret file instead, as ?secret=FILE")
    place, _, query = text.strip().partition("?")
    hosts, _, path = _SCHEMES.sub(r"\1", place).partition("/")
    addresses = [host.strip() for host in hosts.split(",")]
    if place.lower().startswith("zkv://"):
        addresses = [_with_port(address) for address in addresses] if hosts else []
    for address in addresses:
        found = _ADDRESS.fullmatch(address)
        if not found or int(found["port"]) > 65535:
            raise invalid
    namespace = _ENCODED_BRACE.sub(lambda found: chr(int(found[1], 16)), path.removesuffix("/"))
    managers = ",".join(f"tcp://{address}" for address in addresses)
    location = Location(managers, checked_namespace(namespace) if namespace else None)
    return _with_options(location, query, name) if query else location


def _with_port(address: str) -> str:
    return f"{address}:{DEFAULT_PORT}" if _HOST_WITHOUT_PORT.fullmatch(address) else address


def checked_namespace(namespace: str) -> str:
    """Return the namespace. Raises SettingError if it is not a valid name."""
    if not isinstance(namespace, str) or not NAMESPACE.fullmatch(namespace):
        has_braces = isinstance(namespace, str) and ("{" in namespace or "}" in namespace)
        rule = f"{NAME_RULE}; {_BRACES_RULE}" if has_braces else NAME_RULE
        raise SettingError(f"namespace is {namespace!r}: {rule}")
    return namespace


def checked_gateway_namespace(namespace: str) -> str:
    """Return the namespace of a gateway's database 0. Raises SettingError unless all databases get valid names."""
    if len(checked_namespace(namespace)) > _GATEWAY_NAMESPACE_CHARS:
        raise SettingError(
            f"namespace is {namespace!r}: use at most {_GATEWAY_NAMESPACE_CHARS} characters, "
            "because the gateway appends the number of a database"
        )
    return namespace


def _with_options(location: Location, query: str, name: str) -> Location:
    from urllib.parse import parse_qsl  # imported here, because commands must start quickly

    for option, value in parse_qsl(query, keep_blank_values=True):
        if option == "secret":
            location = location._replace(secret=value)
        elif option == "timeout_s":
            try:
                has_unit = value.endswith(("s", "m", "min", "h", "d", "w"))
                location = location._replace(timeout_s=parse_duration(value) if has_unit else float(value))
            except (ValueError, SettingError):
                raise SettingError(f"{name} has timeout_s={value!r}: give a number of seconds") from None
        else:
            raise SettingError(f"{name} has the option {option!r}: a URL takes only secret and timeout_s")
    return location
