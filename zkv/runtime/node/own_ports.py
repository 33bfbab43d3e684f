"""Choose the ports on which a node listens. With a range, all nodes of a machine can have the same settings."""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from typing import TypeVar

import zmq

from zkv.core.settings import NodeConfig, join_endpoint, ports_in, split_endpoint
from zkv.errors import SettingError
from zkv.runtime.transport import sockets
from zkv.runtime.transport.auth import Listeners

_Bound = TypeVar("_Bound")


def candidate_ports(given: int, config: NodeConfig) -> Sequence[int]:
    """Return the ports to try for a listener whose own setting is `given`. Port 0 leaves the choice to the system."""
    return ports_in(config.port_range) if config.port_range and not given else (given,)


def bind_first_free(bind: Callable[[int], _Bound], ports: Sequence[int]) -> _Bound:
    """Call `bind` with the first port that is not in use. Raises its errors, or SettingError if a range is used up."""
    for port in ports:
        try:
            return bind(port)
        except (OSError, zmq.ZMQError) as error:
            if error.errno != errno.EADDRINUSE or len(ports) == 1:
                raise
    raise SettingError(f"all ports from {ports[0]} to {ports[-1]} are in use: widen --port-range (ZKV_NODE_PORT_RANGE)")


def bind_router(listeners: Listeners, router: zmq.Socket[bytes], endpoint: str, config: NodeConfig) -> str:
    """Bind the node's main port, and return the actual endpoint. Raises SettingError."""
    host, given = split_endpoint(endpoint)
    ports = candidate_ports(given, config)
    try:
        return bind_first_free(lambda port: listeners.bind(router, join_endpoint(host, port)), ports)
    except zmq.ZMQError as error:
        endpoint = join_endpoint(host, ports[0])
        raise SettingError(f"cannot listen on {endpoint}: {sockets.explain_bind_error(endpoint, error)}") from error
