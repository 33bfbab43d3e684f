"""Finds out why nothing answers at an endpoint, in words for people.

ZeroMQ itself never reports it: it just tries again. So if an answer is missing, an ordinary connection is made to the
same port, in a thread of its own, because connecting blocks. A ZeroMQ peer sends a greeting at once. One that
sends nothing may be stopped, so silence proves nothing. The greeting says whether it encrypts; which of our secrets
it takes, only a handshake shows.
"""

from __future__ import annotations

import _thread
import errno
import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import zmq

from zkv.core.client.pending_peers import Denial
from zkv.core.settings import managers_in, split_endpoint
from zkv.errors import NOT_LISTENING
from zkv.runtime.clock import now_ms
from zkv.runtime.transport import address_selection, resolver, sockets
from zkv.runtime.transport.address_selection import CONNECT_S
from zkv.runtime.transport.poller import Poller, has_frames

if TYPE_CHECKING:
    from zkv.runtime.transport.secret import CurveKeys, Keyring

GREETING_S: Final = 0.1
"""How long a greeting may take, before `WORD` is sent and after it. Other programs may answer `WORD`."""
GREETING: Final = b"\xff"
"""The first byte from every peer that speaks ZMTP 2 or later."""
PING: Final = b"PING\r\n\r\n"
_NO_ROUTE: Final = frozenset((errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EADDRNOTAVAIL))
_SIGNATURE: Final = GREETING + bytes(8) + b"\x7f\x03"
"""Enough of our own greeting to get the rest of the peer's."""
_MECHANISM: Final = slice(11, 16)
"""Of a greeting without its first byte."""
FULL_STATUS: Final = 500
"""Of a handshake with a good key for which there is no room."""
FULL: Final = "it has no room for another client: try again in a second, or close clients that nobody needs"
RETRY_S: Final = 0.05
"""Pause before secrets are tried once more: a process that is just ending breaks handshakes, too."""
_FINAL_EVENTS: Final = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_CONNECT_RETRIED
)


class Diagnosis(NamedTuple):
    """What is at an endpoint."""

    why: str | None = None
    """Why it is certain that nobody answers there now, perhaps a `Denial`; None: somebody may."""
    keys: CurveKeys | None = None
    """The keys that open it, if that was found out."""


def diagnose(endpoint: str, keyring: Keyring | None) -> Diagnosis:
    """Find out whether a process of zkv listens there, and would let us in. Of several managers one is enough."""
    for one in managers_in(endpoint):
        if (name := address_selection.name_in(one)) is not None:
            resolver.refresh(name)  # all at once, so that the waits for a slow name server overlap
    diagnoses = []
    for one in managers_in(endpoint):
        diagnoses.append(_diagnose_with_refresh(one, keyring))
        if diagnoses[-1].why is None:
            return diagnoses[-1]
    return next((diagnosis for diagnosis in diagnoses if isinstance(diagnosis.why, Denial)), diagnoses[0])


def _diagnose_with_refresh(endpoint: str, keyring: Keyring | None) -> Diagnosis:
    """Like `_diagnose_one`, but repeat a failed probe if the endpoint's name turns out to have other addresses now."""
    name, before = address_selection.name_in(endpoint), set(address_selection.targets(endpoint))
    diagnosis = _diagnose_one(endpoint, keyring)
    if name is None or not before or diagnosis.why is None:
        return diagnosis
    with suppress(OSError):
        resolver.wait_for_addresses(name, address_selection.LOOKUP_S)
    return diagnosis if set(address_selection.targets(endpoint)) == before else _diagnose_one(endpoint, keyring)


def _diagnose_one(endpoint: str, keyring: Keyring | None) -> Diagnosis:
    why = _check_port(endpoint, keyring)
    if why is not None or keyring is None:
        return Diagnosis(why)
    trouble = keyring.refresh()
    for pause_s in (0, RETRY_S, RETRY_S):
        time.sleep(pause_s)
        for keys in keyring.candidates():
            event, status = _try_handshake(endpoint, keys)
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                keyring.last_accepted = keys
                return Diagnosis(keys=keys)
            if status == FULL_STATUS and event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                return Diagnosis(FULL)
            if event in (0, zmq.EVENT_CONNECT_RETRIED):
                return Diagnosis(_check_port(endpoint, keyring))
    reason = trouble or "it belongs to another cluster, or was exchanged for a new one"
    return Diagnosis(Denial(f"{endpoint} does not take the secret in {keyring.path}: {reason}"))


def _try_handshake(endpoint: str, keys: CurveKeys) -> tuple[int, int]:
    """How a handshake ends: ZeroMQ's event and its value; 0: not in time."""
    with suppress(zmq.ZMQError), sockets.dealer(sockets.process_context()) as dealer:
        events = sockets.monitor(dealer, _FINAL_EVENTS)
        try:
            sockets.connect(dealer, next(iter(address_selection.targets(endpoint)), endpoint), keys)
            poller, ends_ms = Poller(), now_ms() + 2000 * CONNECT_S  # ZeroMQ's own poll would block all green threads
            poller.register(events)
            while (left_ms := ends_ms - now_ms()) > 0 and not poller.is_inherited:
                if poller.poll(left_ms) and has_frames(events):
                    return sockets.event_of(events)
        finally:
            sockets.unmonitor(dealer, events)
    return 0, 0


def _check_port(endpoint: str, keyring: Keyring | None) -> str | None:
    host, _ = split_endpoint(endpoint)
    try:
        with address_selection.open_connection(endpoint) as connection:
            return _check_protocol(connection, endpoint, keyring)
    except socket.gaierror as error:
        return f"the name {host} cannot be looked up ({error.strerror})"
    except ConnectionRefusedError:
        return NOT_LISTENING
    except ConnectionError:
        return "whatever listens there ends connections at once"
    except OSError as error:
        return f"there is no way to that address ({os.strerror(error.errno)})" if error.errno in _NO_ROUTE else None


def _check_protocol(connection: socket.socket, endpoint: str, keyring: Keyring | None) -> str | None:
    """Return why the other end cannot be zkv; None: it may be."""
    connection.settimeout(GREETING_S)
    for payload in (b"", PING):
        try:
            connection.sendall(payload)
            received = connection.recv(1)
        except TimeoutError:
            continue
        if not received:
            return "whatever listens there ends connections at once"
        if received != GREETING:
            return "what listens there is another program than zkv"
        return _check_mechanism(endpoint, keyring, None if payload else connection)
    return None


def _check_mechanism(endpoint: str, keyring: Keyring | None, connection: socket.socket | None) -> Denial | None:
    """Say so if only one side has a secret. `connection`: one on which the first byte was read, and nothing sent."""
    if connection is None:
        with address_selection.open_connection(endpoint) as fresh:
            fresh.recv(1)
            return _check_mechanism(endpoint, keyring, fresh)
    connection.settimeout(CONNECT_S)
    connection.sendall(_SIGNATURE)
    with connection.makefile("rb") as stream:
        mechanism = stream.read(_MECHANISM.stop)[_MECHANISM]
    if mechanism == b"CURVE" and keyring is None:
        return Denial(f"{endpoint} wants a secret: name its file with --secret, ZKV_SECRET_FILE or Client(secret=…)")
    if mechanism == b"NULL\0" and keyring is not None:
        return Denial(
            f"{endpoint} has no secret, so it cannot be the cluster of {keyring.path}: give it to both, or to neither"
        )
    return None


def start_probe(endpoint: str, keyring: Keyring | None, on_result: Callable[[Diagnosis], None]) -> None:
    """Call `diagnose` in a new thread, which passes the result to `tell`."""

    def look() -> None:
        try:
            on_result(diagnose(endpoint, keyring))
        except RuntimeError:
            pass  # the caller's loop is closed

    try:
        _thread.start_new_thread(look, ())  # without the bookkeeping of `threading`, which an interrupt could spoil
    except RuntimeError:
        pass  # no thread can be started, or the interpreter ends: `tell` is not called


__all__ = ["Diagnosis", "start_probe", "diagnose"]
