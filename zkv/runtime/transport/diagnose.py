"""Find out why an endpoint does not reply, and describe the cause for an error message.

ZeroMQ never reports a connection failure; it only retries. When a reply is missing, this module therefore opens a plain
TCP connection to the same port, in a separate thread because connecting blocks. A ZeroMQ peer sends its ZMTP greeting
at once. Silence proves nothing, because the process may be paused. The greeting shows whether the peer encrypts, but
only a full handshake shows which secret it accepts.
"""

from __future__ import annotations

import errno
import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import zmq

from zkv.core.client.pending_peers import Denial
from zkv.core.protocol.access import ONLY_USERS
from zkv.core.settings import managers_in, split_endpoint
from zkv.errors import NOT_LISTENING
from zkv.runtime.clock import now_ms
from zkv.runtime.transport import address_selection, resolver, sockets
from zkv.runtime.transport.address_selection import CONNECT_S
from zkv.runtime.transport.poller import Poller, has_frames
from zkv.runtime.transport.secret import MEMBER
from zkv.runtime.workers import start_job

if TYPE_CHECKING:
    from zkv.runtime.transport.secret import CurveKeys, Keyring

GREETING_S: Final = 0.1
"""How long to wait for a ZMTP greeting, both before and after sending `PING`, to which other programs may reply."""
GREETING: Final = b"\xff"
"""The first byte from every peer that speaks ZMTP 2 or later."""
PING: Final = b"PING\r\n\r\n"
_NO_ROUTE: Final = frozenset((errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EADDRNOTAVAIL))
_SIGNATURE: Final = GREETING + bytes(8) + b"\x7f\x03"
"""Enough of a ZMTP greeting to make the peer send the rest of its own."""
_MECHANISM: Final = slice(11, 16)
"""Position of the security mechanism in a ZMTP greeting whose first byte has been removed."""
FULL_STATUS: Final = 500
"""The ZAP status for a peer that has a valid CURVE key but exceeds the connection limit."""
RETRY_S: Final = 0.05
"""Pause before the secrets are tried again, because handshakes also fail while a process is exiting."""
_FINAL_EVENTS: Final = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_CONNECT_RETRIED
)


class Full(str):
    """A probe result which means that the peer refuses new connections. It still serves those that are open."""

    __slots__ = ()


FULL: Final = Full("it has too many client connections: try again in a second, or close unused clients")


def _refusal_of(user: str) -> Full:
    """Describe `FULL_STATUS`. ZeroMQ has no second status with which a peer could say which limit was reached."""
    text = f"the user {user} has used up its share of the connections there, or none are left: close unused clients"
    return Full(text) if user else FULL


class Diagnosis(NamedTuple):
    """The result of probing an endpoint."""

    why: str | None = None
    """Why the endpoint certainly does not reply at present, possibly as a `Denial`. None means that it may reply."""
    keys: CurveKeys | None = None
    """The CURVE keys that the endpoint accepts, if the probe found them."""


def diagnose(endpoint: str, keyring: Keyring | None) -> Diagnosis:
    """Check whether a zkv process listens at `endpoint` and accepts this keyring. Of several managers, one suffices.

    A user must be accepted by all that reply, because only the leader knows the users.
    """
    for manager in managers_in(endpoint):
        name = address_selection.name_in(manager)
        if name is not None:
            resolver.refresh(name)  # start all lookups first, so that the waits for a slow DNS server overlap
    diagnoses = []
    for manager in managers_in(endpoint):
        diagnosis = _diagnose_with_refresh(manager, keyring)
        if diagnosis.why is None and not (keyring and keyring.secrets[0].user):
            return diagnosis
        diagnoses.append(diagnosis)
    # A denial comes first, then a manager that may reply, and then any other reason.
    return min(diagnoses, key=lambda found: (not isinstance(found.why, Denial), found.why is not None))


def _diagnose_with_refresh(endpoint: str, keyring: Keyring | None) -> Diagnosis:
    """Like `_diagnose_endpoint`, but repeat a failed probe if the name now resolves to other addresses."""
    name = address_selection.name_in(endpoint)
    before = set(address_selection.targets(endpoint))
    diagnosis = _diagnose_endpoint(endpoint, keyring)
    if name is None or not before or diagnosis.why is None:
        return diagnosis
    with suppress(OSError):
        resolver.wait_for_addresses(name, address_selection.LOOKUP_S)
    if set(address_selection.targets(endpoint)) == before:
        return diagnosis
    return _diagnose_endpoint(endpoint, keyring)


def _diagnose_endpoint(endpoint: str, keyring: Keyring | None) -> Diagnosis:
    why = _check_port(endpoint, keyring)
    if why is not None or keyring is None:
        return Diagnosis(why)
    trouble = keyring.refresh()
    is_own_cluster = False
    for pause_s in (0, RETRY_S, RETRY_S):
        time.sleep(pause_s)
        for keys in keyring.candidates():
            event, status = _try_handshake(endpoint, keys)
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                keyring.last_accepted = keys
                return Diagnosis(keys=keys)
            if status == FULL_STATUS and event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                return Diagnosis(_refusal_of(keyring.secrets[0].user))
            if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:  # only then is the listener's key the right one
                is_own_cluster = True
            if event in (0, zmq.EVENT_CONNECT_RETRIED):
                return Diagnosis(_check_port(endpoint, keyring))
    reason = trouble or "the secret belongs to another cluster, or has been rotated"
    if is_own_cluster and keyring.secrets[0].role != MEMBER:
        user = keyring.secrets[0].user
        reason = f"the user {user} has been removed, or is not known there yet" if user else ONLY_USERS
    return Diagnosis(Denial(f"{endpoint} rejected the secret in {keyring.source}: {reason}"))


def _try_handshake(endpoint: str, keys: CurveKeys) -> tuple[int, int]:
    """Attempt a handshake, and return ZeroMQ's final event and its value, or (0, 0) on a timeout."""
    with suppress(zmq.ZMQError), sockets.dealer(sockets.process_context()) as dealer:
        events = sockets.monitor(dealer, _FINAL_EVENTS)
        try:
            sockets.connect(dealer, next(iter(address_selection.targets(endpoint)), endpoint), keys)
            poller = Poller()  # ZeroMQ's own poll would block all green threads
            ends_ms = now_ms() + 2000 * CONNECT_S
            poller.register(events)
            while (left_ms := ends_ms - now_ms()) > 0:
                if poller.is_inherited:
                    break
                if poller.poll(left_ms) and has_frames(events):
                    event, value = sockets.event_of(events)
                    # If this process was starved, the peer has closed the connection regardless of the keys.
                    is_late = event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL and now_ms() > ends_ms
                    return (0, 0) if is_late else (event, value)
        finally:
            sockets.unmonitor(dealer, events)
    return 0, 0


def _check_port(endpoint: str, keyring: Keyring | None) -> str | None:
    host, _ = split_endpoint(endpoint)
    try:
        with address_selection.open_connection(endpoint) as connection:
            return _check_protocol(connection, endpoint, keyring)
    except socket.gaierror as error:
        return f"cannot resolve the name {host} ({error.strerror})"
    except ConnectionRefusedError:
        return NOT_LISTENING
    except ConnectionError:
        return "the process on that port closes connections immediately"
    except OSError as error:
        return f"no route to that address ({os.strerror(error.errno)})" if error.errno in _NO_ROUTE else None


def _check_protocol(connection: socket.socket, endpoint: str, keyring: Keyring | None) -> str | None:
    """Return why the peer cannot be a compatible zkv process, or None if it may be one."""
    connection.settimeout(GREETING_S)
    for payload in (b"", PING):
        try:
            connection.sendall(payload)
            received = connection.recv(1)
        except TimeoutError:
            continue
        except ConnectionError:
            received = b""
        if not received and payload and _greets(endpoint):
            return None  # a paused process with a secret has resumed, and has rejected `PING` before its greeting
        if not received:
            return "the process on that port closes connections immediately"
        if received != GREETING:
            return "the process on that port is not zkv"
        unused_connection = None if payload else connection
        return _check_mechanism(endpoint, keyring, unused_connection)
    return None


def _greets(endpoint: str) -> bool:
    with suppress(OSError), address_selection.open_connection(endpoint) as connection:
        connection.settimeout(CONNECT_S)  # this peer has already been too slow for `GREETING_S`
        return connection.recv(1) == GREETING
    return False


def _check_mechanism(endpoint: str, keyring: Keyring | None, connection: socket.socket | None) -> Denial | None:
    """Return a Denial if only one side has a secret.

    `connection` must have had its first byte read and nothing sent on it. If it is None, a new one is opened.
    """
    if connection is None:
        with address_selection.open_connection(endpoint) as fresh:
            fresh.recv(1)
            return _check_mechanism(endpoint, keyring, fresh)
    connection.settimeout(CONNECT_S)
    connection.sendall(_SIGNATURE)
    with connection.makefile("rb") as stream:
        mechanism = stream.read(_MECHANISM.stop)[_MECHANISM]
    if mechanism == b"CURVE" and keyring is None:
        return Denial(
            f"{endpoint} requires a secret: pass its file with --secret, ZKV_SECRET_FILE or Client(secret=…), "
            "or its text in ZKV_SECRET; only the account that runs a cluster finds its secret by itself"
        )
    if mechanism == b"NULL\0" and keyring is not None:
        return Denial(
            f"{endpoint} has no secret, but this process uses {keyring.source}: give the secret to both or to neither"
        )
    return None


def start_probe(endpoint: str, keyring: Keyring | None, on_result: Callable[[Diagnosis], None]) -> None:
    """Run `diagnose` with `start_job`, and pass the result to `on_result` in the job's thread, if it gets one."""

    def look() -> None:
        try:
            on_result(diagnose(endpoint, keyring))
        except RuntimeError:
            pass  # the caller's event loop is closed

    start_job(look)


__all__ = ["Diagnosis", "start_probe", "diagnose"]
