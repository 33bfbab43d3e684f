"""`torchrun --rdzv-backend=zkv`: agents meet in the cluster, so that a job needs none of its hosts in particular.

torch loads this module in the middle of its own import, wherever zkv is installed. So it imports nothing until it is
chosen.
"""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from torch.distributed.elastic.rendezvous import RendezvousHandler, RendezvousParameters

SETTINGS: Final = frozenset(
    {"secret", "namespace", "read_timeout", "keep_alive_interval", "keep_alive_max_attempt"}
    | {"join_timeout", "last_call_timeout", "close_timeout", "heartbeat_timeout"}
    | {"timeout"}  # torch's launcher adds this one for every backend
)
"""What `--rdzv-conf` may contain."""


def entry_point() -> Callable[[RendezvousParameters], RendezvousHandler]:
    """What `torchrun.handlers` names."""
    return create_handler


def create_handler(parameters: RendezvousParameters) -> RendezvousHandler:
    """torch's own rendezvous, on keys that begin with `torchrun:ID:`.

    `--rdzv-endpoint` names the managers, if the cluster is not to be found as by `Client()`. `--rdzv-conf` takes
    `secret`, a file, `namespace`, and `read_timeout`, the seconds that a call may take. Raises UsageError for a setting
    that neither zkv nor torch's rendezvous reads.
    """
    from torch.distributed.elastic.rendezvous import dynamic_rendezvous

    from zkv import Client, UsageError
    from zkv.integrations.clients import client_arguments
    from zkv.integrations.torch import RendezvousBackend, Store

    if unknown := parameters.config.keys() - SETTINGS:
        raise UsageError(f"--rdzv-conf has {min(unknown)!r}, which zkv cannot apply: use {', '.join(sorted(SETTINGS))}")
    # Else agents give their workers the TCPStore of the first round's rank 0 in all later rounds, dead or not.
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    named = (parameters.endpoint or "").replace(",", " ").split()
    given = {name: parameters.get(name) for name in ("secret", "namespace")}
    managers, options = client_arguments(named, timeout_s=parameters.get_as_int("read_timeout"), **given)
    if options["timeout_s"] is None:
        options["timeout_s"] = 60
    kv = Client(managers, **options)
    atexit.register(kv.close)
    prefix = f"torchrun:{parameters.run_id}:"
    store, backend = Store(kv, f"{prefix}store:"), RendezvousBackend(kv, f"{prefix}state")
    return dynamic_rendezvous.create_handler(store, backend, parameters)
