"""The commands that describe the server."""

from __future__ import annotations

import sys
import time

from zkv import __version__
from zkv.gateway.plans import Plan
from zkv.gateway.replies import Text
from zkv.gateway.session import Session
from zkv.gateway.table import COMMANDS, NO_KEYS, command

_BITS = sys.maxsize.bit_length() + 1
_SECTIONS = {
    "Server": ["redis_version:7.0.0", f"zkv_version:{__version__}", "redis_mode:standalone", f"arch_bits:{_BITS}"],
    "Persistence": ["loading:0"],
    "Replication": ["role:master"],
    "Cluster": ["cluster_enabled:0"],
}


@command("info", keys=NO_KEYS)
def info(session: Session, *sections: bytes) -> Plan:
    wanted = {section.lower() for section in sections}
    is_all = not wanted or not wanted.isdisjoint((b"all", b"default", b"everything"))
    titles = [title for title in _SECTIONS if is_all or title.lower().encode() in wanted]
    return Text("\r\n".join("\r\n".join([f"# {title}", *_SECTIONS[title], ""]) for title in titles))


@command("time", keys=NO_KEYS)
def clock(session: Session) -> Plan:
    return [b"%d" % part for part in divmod(time.time_ns() // 1000, 1_000_000)]


@command("command|count", keys=NO_KEYS)
def command_count(session: Session) -> Plan:
    return len({name.partition(b"|")[0] for name in COMMANDS})


@command("command|list", keys=NO_KEYS)
def command_list(session: Session) -> Plan:
    return sorted({*COMMANDS, *(name.partition(b"|")[0] for name in COMMANDS)})
