"""The file of hosts for `--on ssh:FILE`: on each line what `ssh` would be given, then what is special there.

alpha
ada@beta:2222 python=/opt/zkv/bin/python zone=rack2 address=10.0.0.2    # a remark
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
    """One line."""

    name: str
    user: str = ""
    port: str = ""
    python: str = ""
    zone: str = ""
    address: str = ""
    """At which its processes listen; "": the one at which ssh arrives."""


def read_hosts(path: str) -> dict[str, Host]:
    """By name. Raises SettingError."""
    try:
        with open(path, "rb") as file:
            data = file.read(_FILE_BYTES + 1)
    except OSError as error:
        raise SettingError(f"{path} cannot be read ({error.strerror}): ssh: wants a file with a host a line") from None
    if len(data) > _FILE_BYTES:
        raise SettingError(f"{path} has more than {_FILE_BYTES} bytes: name a file with one host on each line")
    hosts: dict[str, Host] = {}
    for number, line in enumerate(decode_text(data, errors="replace").splitlines(), 1):
        try:
            if words := shlex.split(line, comments=True):
                host = _host(*words)
                if hosts.setdefault(host.name, host) is not host:
                    raise ValueError(f"{host.name} comes twice; a higher --nodes puts several on each host")
        except ValueError as error:
            raise SettingError(f"{path}, line {number}: {error}") from None
    if not hosts:
        raise SettingError(f"{path} names no host: write one a line, as ssh knows it")
    return hosts


def _host(login: str, *words: str) -> Host:
    found, named = _LOGIN.fullmatch(login), dict(word.partition("=")[::2] for word in words)
    if found is None or not all(name in Host._fields[3:] and value for name, value in named.items()):
        raise ValueError("write [USER@]HOST[:PORT], then any of python=PATH zone=NAME address=IP")
    if "address" in named:
        named["address"] = str(ipaddress.ip_address(named["address"]))
    return Host(found[2].strip("[]"), found[1] or "", found[3] or "", **named)
