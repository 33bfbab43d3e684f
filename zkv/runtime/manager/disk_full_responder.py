"""Answers in place of a manager that cannot write its state.

A manager must not tell anybody of a change that is not on disk (SAFETY 1). So it stops managing when its disk is full:
nodes serve without it, and it goes on once there is room. If its port were closed meanwhile, error messages would
advise people to start a second cluster. Only clients and operators that do not know the cluster yet are answered; nodes
are not, because a refusal can end them.
"""

from __future__ import annotations

import logging
from typing import Final

import zmq

from zkv.core.protocol import wire
from zkv.core.protocol.messages import Refused, encode
from zkv.core.settings import ManagerConfig
from zkv.runtime.clock import now_s
from zkv.runtime.signals import Termination
from zkv.runtime.transport import sockets
from zkv.runtime.transport.auth import Listeners

logger = logging.getLogger("zkv.manager")

REQUEST_KINDS: Final = frozenset((wire.HELLO, wire.STATUS_PULL, wire.MAP_PULL, wire.ADMIN))


def refuse_requests(config: ManagerConfig, why: str, termination: Termination, seconds: float) -> None:
    """Answer requests at the manager's endpoint with `why`, for so many `seconds` or until a signal comes."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    gate = Listeners(context, config)
    try:
        router = sockets.manager_router(context)
        gate.bind(router, config.bind, config.listen_fd)
        poller = zmq.Poller()
        poller.register(router, zmq.POLLIN)
        poller.register(gate.zap_socket, zmq.POLLIN)
        poller.register(termination.fd, zmq.POLLIN)
        ends_s = now_s() + seconds
        while not termination.requested and (left_s := ends_s - now_s()) > 0:
            if any(ready is router for ready, _ in poller.poll(int(1000 * left_s) + 1)):
                _refuse(router, why)
            gate.authenticate()
    finally:
        gate.close()
        context.destroy(linger=0)


def _refuse(router: zmq.Socket[bytes], why: str) -> None:
    route, *_, frame = router.recv_multipart()
    try:
        header = wire.decode_header(frame)
        if header.cluster == 0 and header.kind in REQUEST_KINDS:
            refusal = encode(Refused(0, wire.NO_STATE, why), 0, 0, header.sender, 0)
            sockets.send_reply(router, route, refusal)
    except (wire.Malformed, zmq.ZMQError):
        pass  # not zkv, or its sender is gone


__all__ = ["refuse_requests"]
