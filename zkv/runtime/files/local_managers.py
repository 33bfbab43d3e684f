"""Records from which an account's programs learn the secret of a cluster that it runs on this machine.

A manager or node with a secret writes a file to `~/.local/share/zkv`, which names its address and the path of the
secret. Other accounts cannot read it. A record counts only while its process is running, so a later cluster on the same
port is never given this secret. Without a usable home directory there is no record, and programs must name the secret
themselves.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from zkv.core.settings import WILDCARDS, is_loopback, join_endpoint, managers_in, split_endpoint
from zkv.runtime.files.atomic import write_atomically
from zkv.runtime.files.directories import make_directory
from zkv.runtime.inspection import interface_addresses
from zkv.runtime.system import network_id, start_time_of

_DIRECTORY: Final = "~/.local/share/zkv"


class _Record(NamedTuple):
    endpoint: str
    secret: str
    pid: int
    start_time: str | None
    machine: str
    """Several machines may share the home directory."""
    network: str

    @property
    def is_running(self) -> bool:
        return self.start_time is not None and start_time_of(self.pid) == self.start_time


def private_directory() -> Path | None:
    """Create and return the directory of the records, or None if the account has no usable home."""
    directory = Path(os.path.expanduser(_DIRECTORY))
    try:
        # Under sudo, the home may be that of another account, which could not use a directory made here.
        if not directory.is_absolute() or os.stat(os.path.expanduser("~")).st_uid != os.geteuid():
            return None
        make_directory(directory)
    except OSError:
        return None
    return directory


def record_manager(endpoint: str, secret: str, pid: int) -> None:
    """Record the secret of the process with this pid, and delete the records of processes that have exited."""
    directory = private_directory()
    if directory is None:
        return
    machine = socket.gethostname()
    file = directory / f"{split_endpoint(endpoint)[1]}-{machine}-{pid}.json"
    with suppress(OSError):
        for stale, record in _records("*"):
            if record.machine == machine and not record.is_running:
                stale.unlink(missing_ok=True)
        record = _Record(endpoint, os.path.abspath(secret), pid, start_time_of(pid), machine, network_id())
        write_atomically(file, json.dumps(record._asdict()), sync=False)


def recorded_secret(managers: str) -> str:
    """Return the path of the secret of one of these managers, or "" if this account runs none of them here."""
    for manager in managers_in(managers):
        host, port = split_endpoint(manager)
        for _, record in _records(str(port)):
            is_here = (record.machine, record.network) == (socket.gethostname(), network_id())
            if is_here and leads_to(host, record.endpoint) and record.is_running:
                return record.secret
    return ""


def _records(port: str) -> Iterator[tuple[Path, _Record]]:
    """Yield the readable records whose port matches a pattern, with their files."""
    for file in Path(os.path.expanduser(_DIRECTORY)).glob(f"{port}-*.json"):
        with suppress(OSError, ValueError, TypeError, KeyError):
            fields = json.loads(file.read_bytes())
            yield file, _Record(*(fields[name] for name in _Record._fields))


def leads_to(host: str, bound: str) -> bool:
    """Return whether a connection to `host` reaches a listener at the endpoint `bound`. This resolves no name."""
    bound_host, _ = split_endpoint(bound)
    if bound_host in WILDCARDS:
        return is_loopback(join_endpoint(host, 0)) or host in (*WILDCARDS, socket.gethostname(), *interface_addresses())
    return host == bound_host or host == ("localhost" if is_loopback(bound) else socket.gethostname())
