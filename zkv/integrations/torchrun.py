"""`torchrun --rdzv-backend=zkv`: a rendezvous in the cluster, so that a job does not depend on any one of its hosts.

Wherever zkv is installed, torch loads this module during its own import. The module therefore defers its imports until
the backend is selected.

The id of a finished job stays closed. Use a new one, or run `zkv flush torchrun:ID:`.

After a host fails, torch waits 15 s for heartbeats and 30 s for late agents before it starts new workers;
`--rdzv-conf=keep_alive_interval=2,last_call_timeout=5` shortens that. If the host only stops responding, the workers
first wait for the `timeout` of their process group. As with torch's own backends, an agent that dies between the end of
a rendezvous and the start of its workers can end the job.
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
"""The settings that `--rdzv-conf` may contain."""


def entry_point() -> Callable[[RendezvousParameters], RendezvousHandler]:
    """Return the handler factory. This function is registered in the entry point group `torchrun.handlers`."""
    return create_handler


def create_handler(parameters: RendezvousParameters) -> RendezvousHandler:
    """Return torch's dynamic rendezvous handler, with its state in keys that begin with `torchrun:ID:`.

    `--rdzv-endpoint` names the managers; without it, the cluster is discovered as by `Client()`. `--rdzv-conf` accepts
    `secret` (a file), `namespace`, and `read_timeout` (the timeout of a call in seconds, 60 by default). Raises
    UsageError for a setting that neither zkv nor torch's rendezvous uses.
    """
    from torch.distributed.elastic.rendezvous import dynamic_rendezvous

    from zkv import Client, UsageError
    from zkv.integrations.clients import client_arguments
    from zkv.integrations.torch import RendezvousBackend, Store

    unknown = parameters.config.keys() - SETTINGS
    if unknown:
        raise UsageError(f"unsupported --rdzv-conf setting {min(unknown)!r}: use {', '.join(sorted(SETTINGS))}")
    # Otherwise, in all later rounds, torch's agents give their workers the TCPStore of the first round's rank 0, even
    # if that process has exited.
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    named = (parameters.endpoint or "").replace(",", " ").split()
    if named and named[0].startswith("zkv://"):  # the scheme lets all hosts omit the port
        named = [address if "://" in address else f"zkv://{address}" for address in named]
    given = {name: parameters.get(name) for name in ("secret", "namespace")}
    managers, options = client_arguments(named, timeout_s=parameters.get_as_int("read_timeout"), **given)
    if options["timeout_s"] is None:
        options["timeout_s"] = 60
    kv = Client(managers, **options)
    atexit.register(kv.close)
    prefix = f"torchrun:{parameters.run_id}:"
    store = Store(kv, f"{prefix}store:")
    backend = RendezvousBackend(kv, f"{prefix}state")
    return dynamic_rendezvous.create_handler(store, backend, parameters)
