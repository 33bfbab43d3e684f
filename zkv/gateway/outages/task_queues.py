"""Recognize the commands of task queues, which the gateway holds during an outage (see `holds`).

The task queues are Celery, RQ, Dramatiq, huey, arq, BullMQ and Bull. `zkv.core.library_keys` lists their names.

A command is recognized by its own arguments, and never by its client's address or library. Every gateway therefore
comes to the same conclusion, and a program that runs beside a worker is not mistaken for one.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from itertools import repeat
from typing import Final

from zkv.core.library_keys import LIBRARY_KEYS, Sender, expressions_of
from zkv.gateway.resp.requests import Request
from zkv.gateway.table import Command

SEARCHED_BYTES: Final = 128
"""How much of a name or a message is searched."""
_HELD: Final = [row for row in LIBRARY_KEYS if row.held_for]
_OF_WORKERS: Final = [row for row in _HELD if row.held_for == "worker"]
_HELD_START, _HELD_PART = (re.compile(text.encode()) for text in expressions_of(_HELD))
_WORKER_START, _WORKER_PART = (re.compile(text.encode()) for text in expressions_of(_OF_WORKERS))
_CELERY_MESSAGE: Final = b'"delivery_tag": "'
_ARQ_POLL: Final = re.compile(rb"-inf \d{13} LIMIT 0 \d{3,}")
"""A request for a hundred or more jobs that are due at a time in milliseconds."""
_DRAMATIQ_OPERATIONS: Final[dict[bytes, Sender]] = {
    b"enqueue": "any client",
    b"fetch": "worker",
    b"ack": "worker",
    b"nack": "worker",
    b"requeue": "worker",
}
_UUID: Final = re.compile(rb"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def sender_of(command: Command, request: Request) -> Sender | None:
    """Return who sends a command if it belongs to a task queue, and otherwise None."""
    if command.name in _BY_ARGUMENTS:
        sender = _BY_ARGUMENTS[command.name](command, request)
        if sender:
            return sender
    return _by_name(command, request[1]) if len(request) > 1 else None


def has_queue_key(keys: Sequence[bytes]) -> bool:
    """Return whether `sender_of` would recognize a GET of any of these keys."""
    if any(map(_HELD_START.match, keys)):
        return True
    return any(map(_HELD_PART.search, keys, repeat(0), repeat(SEARCHED_BYTES)))


def proof_of_duplicate(first: Request) -> Request | None:
    """If `first` begins the EXEC with which arq adds a job, return a request that counts the keys of that job.

    arq does not repeat an EXEC whose WATCH has failed. It concludes that the job exists, and drops it without an error.
    """
    if first[0].lower() != b"psetex" or not first[1].startswith(b"arq:job:"):
        return None
    return [b"exists", first[1], first[1].replace(b":job:", b":result:", 1)]


def is_safe_to_repeat(write: Request) -> bool:
    """Return whether this is the write with which RQ registers a queue. It is the same for every job of that queue."""
    return write[0].lower() == b"sadd" and write[1] == b"rq:queues"


def _by_name(command: Command, name: bytes) -> Sender | None:
    """Recognize a key or a channel. A dashboard reads the keys of workers too, but does not change them."""
    if _HELD_START.match(name):
        belongs_to_worker = _WORKER_START.match(name)
    elif _HELD_PART.search(name, 0, SEARCHED_BYTES):
        belongs_to_worker = _WORKER_PART.search(name, 0, SEARCHED_BYTES)
    else:
        return None
    may_change = "write" in command.flags or command.name == "watch"
    return "worker" if belongs_to_worker and may_change else "any client"


def _by_script(command: Command, request: Request) -> Sender | None:
    """Recognize a script, although a program can choose the prefix of its keys.

    Dramatiq passes one key, and then an operation, the time, a queue and the id of its broker. The suffixes are those
    of BullMQ and Bull.
    """
    count = request[2]
    if count == b"1" and len(request) > 7:
        operation = request[4]
        broker_id = request[7]
        if _UUID.fullmatch(broker_id) and operation in _DRAMATIQ_OPERATIONS:
            return _DRAMATIQ_OPERATIONS[operation]
    if len(count) > 2 or not count.isdigit():
        return None
    keys = request[3 : 3 + int(count)]
    if any(key.endswith(b":stalled") for key in keys):
        return "worker"
    if any(key.endswith((b":marker", b":meta-paused")) for key in keys):
        return "any client"
    return _by_name(command, keys[0]) if keys else None


def _by_message(_: Command, request: Request) -> Sender | None:
    """Recognize a message of Celery, whose queue can have any name. A worker sends one to retry or continue a task."""
    return "worker" if _CELERY_MESSAGE in request[-1][-SEARCHED_BYTES:] else None


def _by_range(_: Command, request: Request) -> Sender | None:
    """Recognize how a worker of arq polls its queue, which can have any name."""
    return "worker" if len(request) == 7 and _ARQ_POLL.fullmatch(b" ".join(request[2:])) else None


_BY_ARGUMENTS: Final[dict[str, Callable[[Command, Request], Sender | None]]] = {
    "eval": _by_script,
    "evalsha": _by_script,
    "lpush": _by_message,
    "zrangebyscore": _by_range,
}
