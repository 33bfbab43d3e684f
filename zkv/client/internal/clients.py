"""The codec, the secret and the timeouts of a client. Nothing here sends a request."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zkv.client.options import DEFAULT_TIMEOUT_S, TIMEOUT_LIMIT_S

if TYPE_CHECKING:
    from zkv.client.sync_client import Client
    from zkv.runtime.transport.secret import SecretSource
    from zkv.values import Encoding


def codec_of(kv: Client) -> Encoding:
    """Return how a client encodes and decodes values."""
    return kv._codec


def set_codec(kv: Client, codec: Encoding) -> None:
    """Change how a client encodes and decodes values from now on."""
    kv._codec = codec


def secret_of(kv: Client) -> SecretSource:
    """Return the secret that a client was given or has found, or "" if it has none."""
    return kv._secret


def is_user(kv: Client) -> bool:
    """Return whether a client connects as a user, which may not scan all namespaces at once."""
    return kv._is_user()


def lacks_manager(kv: Client) -> bool:
    """Return whether a client has started from a node, and no manager has answered since."""
    return kv._lacks_manager()


def set_local_cluster(kv: Client, cluster: object) -> None:
    """Make a client keep its `LocalCluster` from being garbage-collected until the client is closed."""
    kv._local_cluster = cluster
