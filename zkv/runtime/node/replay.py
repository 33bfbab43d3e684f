"""Replay a node's WAL when it starts, and keep the manager informed of the progress."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Final, NoReturn

from zkv.core.node.node import Node
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import encode
from zkv.core.protocol.wire import Malformed
from zkv.errors import UsageError
from zkv.runtime.clock import now_ms
from zkv.runtime.logs.process import lifecycle
from zkv.runtime.node.resident_memory import Reclaimer
from zkv.runtime.parent_process import INCOMPLETE_DATA, WITHOUT_DATA
from zkv.runtime.signals import Termination
from zkv.runtime.transport.links import Links
from zkv.runtime.wal.node_directory import accept_advice, doubt_about_copy
from zkv.runtime.wal.segments import WalDamaged, segment_files
from zkv.runtime.wal.writer import WalWriter

logger = logging.getLogger("zkv.node")

REPLAY_REPORT_MS: Final = 300.0
"""Interval at which a starting node reports the progress of its WAL replay to the manager."""


def replay_wal(
    wal: WalWriter,
    new_core: Callable[[], Node],
    links: Links,
    termination: Termination | None,
    reclaimer: Reclaimer | None,
) -> Node:
    """Return a core with the data of the WAL, and open a new segment for writing.

    The node's own WAL is moved aside if it is damaged, so that other replicas can replace it. `reclaimer` releases the
    memory that replaced entries leave behind, as it did when they were written.

    Raises UsageError for a copy that is damaged, or that would be served although it is doubtful. Raises Terminated if
    `termination` receives a signal meanwhile. Both leave the WAL unchanged.
    """
    doubt = doubt_about_copy(wal.path) if wal.previous.is_restored else ""
    if doubt:
        _refuse_copy(wal, doubt)
    core = new_core()
    began_ms = now_ms()
    try:
        core.wal.recover(
            _records_with_progress(wal, core, links, termination, reclaimer),
            began_ms,
            newest=wal.newest_header(),
            is_copy=wal.is_copy,
            has_run_here=wal.previous.has_run_here,
            is_restored=wal.previous.is_restored,
            whole=wal.previous.is_intact,
            is_incomplete=wal.is_incomplete,
            read=wal.read_value,
        )
    except (WalDamaged, Malformed, ValueError, TypeError, LookupError) as error:
        if not wal.previous.has_run_here:
            _refuse_copy(wal, str(error))
        aside = wal.set_aside()
        lifecycle.error(
            (
                "%s. The WAL was moved to %s, and %s. If no other node has that data, stop the node and run "
                "`zkv admin recover %s`"
            ),
            *(error, aside, WITHOUT_DATA, wal.path),
        )
        core = new_core()
    if core.wal.recovered.shards:
        keys = core.wal.recovered_entries()
        shards = len(core.wal.recovered.shards)
        logger.info("recovered %d keys of %d shards from %s in %d ms", keys, shards, wal.path, now_ms() - began_ms)
    wal.is_copy = bool(core.wal.recovered.inherited)
    if wal.is_copy:
        lifecycle.warning(
            (
                "%s is a copy of another node's directory, so %s to serve for %d shards. It keeps the copied data "
                "until other nodes have replaced it. If they cannot, `zkv status` says how to continue from the copy"
            ),
            *(wal.path, WITHOUT_DATA, len(core.wal.recovered.inherited)),
        )
    if wal.is_incomplete and core.wal.recovered.shards:
        lifecycle.warning("%s: it is served only if you adopt it, as `zkv status` explains", INCOMPLETE_DATA)
    core.wal.check_held_segments(segment_files(wal.path))
    wal.retired.held = core.wal.held_segments()
    wal.begin(core.wal.segment_header())
    core.wal.on_segments_dropped(wal.segments.oldest())
    return core


def _refuse_copy(wal: WalWriter, reason: str) -> NoReturn:
    wal.close()
    raise UsageError(f"{wal.path} is not a usable copy of a node's directory ({reason}): {accept_advice(wal.path)}")


def _records_with_progress(
    wal: WalWriter, core: Node, links: Links, termination: Termination | None, reclaimer: Reclaimer | None
) -> Iterator[tuple[int, int, bytes]]:
    """Yield the WAL's records, and periodically report the progress to the manager."""
    total = max(1, wal.segments.size())
    done = 0
    reported_ms = now_ms()
    for record in wal.records():
        if termination is not None:
            termination.check()
        yield record
        _, _, body = record
        done += len(body)
        time_ms = now_ms()
        if reclaimer is not None:
            reclaimer.step(core.heap, time_ms)
        if time_ms - reported_ms >= REPLAY_REPORT_MS:
            reported_ms = time_ms
            hello = core.manager_link.join_template._replace(reading=min(1.0, done / total))
            # Flush the queued frames. Incoming frames are discarded, because the core is not stepped during replay.
            links.drain(links.poller.poll(0), [])
            links.send(MANAGER, encode(hello, 0, core.boot, 0, 0))
