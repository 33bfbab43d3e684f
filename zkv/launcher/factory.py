"""Chooses the supervisor for a spec. Only the chosen one is imported, which keeps the start of a local cluster fast."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zkv.launcher.spec import ClusterSpec
from zkv.launcher.supervisor import Supervisor
from zkv.runtime.interpreter import python_executable


def create_supervisor(
    spec: ClusterSpec, *, on_ready: Callable[[dict[str, Any]], None], say: Callable[[str], None]
) -> Supervisor:
    """Return a local or remote supervisor for `spec`. See `Supervisor` for the callbacks; `say` is its `announce`."""
    python_executable()  # refuse before the start changes any data
    if spec.private_nodes:
        from zkv.launcher.resharding.supervisor import PrivateSupervisor

        return PrivateSupervisor(spec, on_ready=on_ready, announce=say)
    if spec.remote is None:
        from zkv.launcher.local_supervisor import LocalSupervisor

        return LocalSupervisor(spec, on_ready=on_ready, announce=say)
    from zkv.launcher.remote.supervisor import RemoteSupervisor

    return RemoteSupervisor(spec, on_ready=on_ready, announce=say)
