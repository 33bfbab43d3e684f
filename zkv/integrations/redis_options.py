"""Tell a Celery application which of its settings for Redis have no effect with zkv.

The warnings are logged, because a program that turns Python's warnings into errors must keep working.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from logging import Logger
from typing import Any, Final

_ACKNOWLEDGEMENTS: Final = "zkv always acknowledges messages, and redelivers those of a dead consumer after hide_s"
_CONNECTIONS: Final = "zkv's client manages its own connections and timeouts"
_SENTINEL: Final = "zkv fails over by itself, and the URL can list several managers"
_KEYS: Final = "zkv names its own keys, and a namespace in the URL keeps applications apart"

_GROUPS: Final = {
    "visibility_timeout": "a message stays hidden while its consumer lives, and is redelivered hide_s after its death",
    "ack_emulation unacked_mutex_expire unacked_restore_limit": _ACKNOWLEDGEMENTS,
    "unacked_restore_interval unacked_restore_throttle": _ACKNOWLEDGEMENTS,
    "sep unacked_key unacked_index_key unacked_mutex_key fanout_prefix": _KEYS,
    "priority_steps": "all ten priorities are distinct, and highest_priority chooses their order",
    "fanout_patterns": "every queue on a fanout exchange gets every message",
    "socket_timeout socket_connect_timeout socket_keepalive socket_keepalive_options retry_on_timeout": _CONNECTIONS,
    "max_connections health_check_interval reauth_check_interval client_name": _CONNECTIONS,
    "master_name min_other_sentinels sentinel_kwargs sentinel_fanout_compat": _SENTINEL,
    "result_chord_ordered": "the results of a chord are always in the order of its header",
}
REASONS: Final = {name: reason for names, reason in _GROUPS.items() for name in names.split()}
"""An option of kombu's transport or Celery's backend for Redis -> why zkv does not need it."""


@cache
def warn_once(logger: Logger, text: str) -> None:
    """Log a warning once in each process. Celery creates many connections and backends with the same options."""
    logger.warning("%s", text)


def warn_of_redis_options(logger: Logger, options: Mapping[str, Any]) -> None:
    """Log a warning for each of the transport options that only Redis uses."""
    for name in options:
        if name in REASONS:
            warn_once(logger, f"zkv ignores Redis's transport option {name}: {REASONS[name]}. Remove the option.")
