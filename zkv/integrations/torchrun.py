"""`torchrun --rdzv-backend=zkv`: agents meet in the cluster, so that a job needs none of its hosts in particular.

torch loads this module in the middle of its own import, wherever zkv is installed. So it imports nothing until it is
chosen.
"""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch.distributed.elastic.rendezvous import RendezvousHandler, RendezvousParameters


def entry_point() -> Callable[[RendezvousParameters], RendezvousHandler]:
    """What `torchrun.handlers` names."""
    return create_handler


def create_handler(parameters: RendezvousParameters) -> RendezvousHandler:
    """torch's own rendezvous, on keys that begin with `torchrun:ID:`.

    `--rdzv-endpoint` names the managers, if the cluster is not to be found as by `Client()`. `--rdzv-conf` takes
    `secret`, a file, and `read_timeout`, the seconds that a call may take.
    """
    from torch.distributed.elastic.rendezvous import dynamic_rendezvous

    from zkv import Client
    from zkv.integrations.torch import RendezvousBackend, Store

    # Else agents give their workers the TCPStore of the first round's rank 0 in all later rounds, dead or not.
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    named = (parameters.endpoint or "").replace(",", " ").split()
    managers = ",".join(name if "://" in name else f"tcp://{name}" for name in named)
    kv = Client(managers or None, parameters.get_as_int("read_timeout", 60), secret=parameters.get("secret"))
    atexit.register(kv.close)
    prefix = f"torchrun:{parameters.run_id}:"
    store, backend = Store(kv, f"{prefix}store:"), RendezvousBackend(kv, f"{prefix}state")
    return dynamic_rendezvous.create_handler(store, backend, parameters)
