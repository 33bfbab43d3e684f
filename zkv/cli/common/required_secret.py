"""The rule that a node or manager that keeps data needs a secret."""

from __future__ import annotations

from zkv.core.settings import SECRET_ENV, ManagerConfig, NodeConfig
from zkv.errors import SettingError


def require_secret(config: NodeConfig | ManagerConfig) -> None:
    """Raise SettingError if a server that keeps data has neither a secret nor the permission to run without one."""
    if config.secret or config.insecure:
        return
    raise SettingError(
        "refusing to keep data without a secret, because every account on this machine could read and change it: "
        "create one with `zkv admin secret new cluster.secret` and give all managers and nodes --secret cluster.secret "
        f"({SECRET_ENV}), or pass --insecure (ZKV_INSECURE=1)"
    )
