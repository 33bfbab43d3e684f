"""Parses the hosts file of `--on ssh:FILE`. Each line has an ssh destination, followed by options for that host.

alpha
ada@beta:2222 python=/opt/zkv/bin/python zone=rack2 address=10.0.0.2    # a comment
"""

from __future__ import annotations

import ipaddress
import re
import shlex
from typing import Final, NamedTuple

from zkv.core.text import decode_text
from zkv.errors import SettingError

_FILE_BYTES: Final = 2**20
_LOGIN: Final = re.compile(r"(?:(\w[\w.@-]*)@)?(\w[\w.-]*|\[[0-9a-fA-F:]+\])(?::(\d+))?")


class Host(NamedTuple):
    """One line of the hosts file."""

    name: str
    user: str = ""
    port: str = ""
    python: str = ""
    zone: str = ""
    address: str = ""
    """The address on which the host's processes listen; "" for the address at which ssh arrives."""


def read_hosts(path: str) -> dict[str, Host]:
    """Return the hosts in the file by name. Raises SettingError."""
    try:
        with open(path, "rb") as file:
            data = file.read(_FILE_BYTES + 1)
    except OSError as error:
        raise SettingError(
            f"{path} cannot be read ({error.strerror}): ssh: needs a file with one host per line"
        ) from None
    if len(data) > _FILE_BYTES:
        raise SettingError(f"{path} has more than {_FILE_BYTES} bytes: expected a file with one host per line")
    hosts: dict[str, Host] = {}
    for number, line in enumerate(decode_text(data, errors="replace").splitlines(), 1):
        try:
            words = shlex.split(line, comments=True)
            if words:
                host = _host(*words)
                if hosts.setdefault(host.name, host) is not host:
                    raise ValueError(f"{host.name} is listed twice; to run several nodes on a host, increase --nodes")
        except ValueError as error:
            raise SettingError(f"{path}, line {number}: {error}") from None
    if not hosts:
        raise SettingError(f"{path} lists no hosts: add one ssh destination per line")
    return hosts


def _host(login: str, *words: str) -> Host:
    found = _LOGIN.fullmatch(login)
    named = dict(word.partition("=")[::2] for word in words)
    if found is None or not all(name in Host._fields[3:] and value for name, value in named.items()):
        raise ValueError("expected [USER@]HOST[:PORT], followed by any of python=PATH zone=NAME address=IP")
    if "address" in named:
        named["address"] = str(ipaddress.ip_address(named["address"]))
    return Host(found[2].strip("[]"), found[1] or "", found[3] or "", **named)
