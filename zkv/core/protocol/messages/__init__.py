"""Define every message as a record: its fields, their encoding, and their validation on arrival.

docs/internals/protocol.md specifies the frames, and the messages that clients and operators use. The records here are
the specification of the other messages: `wire` numbers their kinds, the safety rules say when each is sent, and the
module that sends it defines how often it is repeated. Unless its decorator says otherwise, a body is an array of the
record's fields.

`packed` encodes the body of a message, and `read` decodes it from a frame. Decoding checks the range of every number,
but the receiver must check that a shard, member or epoch exists.

The shard map has its own encoding (`ShardMap.to_wire`, `Delta.to_wire`), because its parts are also stored in files.

Import from this package, which has the names of all its modules:

- `encoding`: the codec of each record, and the types of fields that several messages share.
- `clients`: handshakes, requests, replies, refusals, fragments and ADMIN.
- `membership`: finding the manager, joining, fetching the shard map, and what causes changes of it.
- `reports`: a node's regular reports of its load and its condition.
- `tenants`: users, policies and quotas.
- `admin`: the status, and the versions of standby managers.
- `batches`: the replication stream.
- `peers`: leases, takeovers and the other messages between nodes.
"""

# ruff: noqa: F403
from importlib import import_module
from typing import TYPE_CHECKING

from zkv.core.protocol.messages.clients import *
from zkv.core.protocol.messages.encoding import *
from zkv.core.protocol.messages.membership import *

if TYPE_CHECKING:
    from zkv.core.protocol.messages.admin import *
    from zkv.core.protocol.messages.batches import *
    from zkv.core.protocol.messages.peers import *
    from zkv.core.protocol.messages.reports import *
    from zkv.core.protocol.messages.tenants import *
else:

    def __getattr__(name: str) -> object:
        """Import the modules that a client does not need when one of their names is first imported."""
        for module in () if name.startswith("_") else ("admin", "reports", "tenants", "batches", "peers"):
            names = vars(import_module(f"{__name__}.{module}"))
            if name in names:
                return globals().setdefault(name, names[name])
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
