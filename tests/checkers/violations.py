"""The kinds of safety and liveness violations that the simulator and the chaos test detect.

Each `Violation` has a kind from `KINDS`. Kinds are stable, so tests and reports rely on them instead of on messages.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class KindInfo(NamedTuple):
    """The meaning of a kind of violation."""

    description: str
    rules: tuple[int, ...] = ()
    """The rules of docs/internals/safety.md that prevent it. Empty if no numbered rule does."""


KINDS: Final[dict[str, KindInfo]] = {
    # Results that clients see
    "lost-write": KindInfo("An acknowledged write is missing from later results.", (5, 16, 17, 22, 34, 35, 37)),
    "stale-read": KindInfo("A result is older than one that was returned earlier.", (11, 13, 15, 19)),
    "stale-cache": KindInfo("A client would serve a key that a primary has written, or would write.", (63, 64, 65)),
    "uncommitted-read": KindInfo("A node returned, or would return, a write that is not committed.", (6, 8, 14, 27)),
    "phantom-read": KindInfo("A read returned a value that had not been written.", (9,)),
    "duplicate-write": KindInfo("One write took effect more than once.", (19, 23, 24)),
    "failed-write-applied": KindInfo("A write that was reported as not done took effect, or still could.", (18, 25)),
    "out-of-order": KindInfo("Operations of one call or one connection took effect out of order.", (24,)),
    "wrong-result": KindInfo("A status or result contradicts what the operation did.", (9, 24)),
    "early-expiry": KindInfo("An entry disappeared before its expiry.", (28,)),
    "late-expiry": KindInfo("An entry was returned or kept after its expiry.", (23, 28)),
    "wrong-ttl": KindInfo("The remaining lifetime of an entry disagrees with the TTL that was written.", (28,)),
    "wrong-scan": KindInfo("A scan or count missed, repeated or invented a key."),
    "wrong-watch": KindInfo("A watch missed, repeated, reordered or altered an event.", (55,)),
    "wrong-stream": KindInfo("A follower missed, repeated, reordered or invented an entry, or a loss.", (54, 55)),
    "wrong-group": KindInfo("A group skipped an entry, handled it twice, or delivered it while it was held.", (61,)),
    "uncounted-loss": KindInfo("A group's counts are wrong, or it lost an entry that had to be kept.", (62,)),
    "wrong-dump": KindInfo("A dump is not a consistent snapshot, or its completeness is misreported."),
    "wrong-load": KindInfo("The loaded entries or their expiries differ from the dump."),
    "wrong-lock": KindInfo("Two clients held a lock at once, or its fencing tokens did not increase."),
    "partial-transaction": KindInfo("Only a part of a transaction took effect or was visible."),
    "incompatible-order": KindInfo("Two reads of a list disagree about the order of its appends."),
    "dependency-cycle": KindInfo("No serial order of the transactions explains their reads and respects real time."),
    "wrong-total": KindInfo("The accounts of a bank, read at one moment, do not add up to their total."),
    "wrong-eviction": KindInfo("A key was evicted although neither its policy nor a quota called for that.", (60,)),
    "wrong-refusal": KindInfo("A write was refused for a quota that had room for it, or that was another's.", (60,)),
    "quota-exceeded": KindInfo("A namespace has, or is allowed, more bytes than its quota permits.", (60,)),
    "unexpected-error": KindInfo("A client got an error that no fault justifies, or missed one that was due."),
    # Replication
    "version-conflict": KindInfo("One version identifies two different writes.", (3, 9)),
    "missing-commit": KindInfo("A node that counts as in sync lacks a committed write.", (1, 5, 7, 16, 17, 21, 22)),
    "discarded-copy": KindInfo("A node has lost a complete copy that nothing has replaced.", (67,)),
    "replica-divergence": KindInfo("In-sync replicas have different entries or session records.", (16, 17, 23, 24)),
    "wrong-shard": KindInfo("A key is stored in another shard than its own, or than its namespace's.", (59,)),
    "wrong-count": KindInfo("The keys or bytes that a node counts for a namespace differ from a recount.", (60,)),
    "unlogged-write": KindInfo("A write was acknowledged that no in-sync replica has in its WAL.", (70,)),
    "under-replicated": KindInfo("A write was acknowledged with fewer than `min_in_sync` replicas.", (27,)),
    "replica-count": KindInfo("The manager has left a shard with fewer replicas than it or its writes need.", (74,)),
    "fencing": KindInfo("A node ignored an epoch change or a refusal that should have fenced it.", (3, 6, 19)),
    "wrong-backfill": KindInfo("A backfill dropped a tombstone, or was reported too early or too late.", (20, 22)),
    "leftover-state": KindInfo("A node kept data of a shard that had to start empty.", (20, 33)),
    "watch-history-gap": KindInfo("A replica accepts a watch token although it lacks later events.", (22,)),
    # Leases and time
    "split-brain": KindInfo("Two nodes serve one shard at the same time.", (11, 12, 15)),
    "invalid-lease": KindInfo("A node holds or grants a lease that no grant supports.", (11, 12, 13)),
    "early-takeover": KindInfo("A new primary does not wait until earlier leases have expired.", (1, 13, 15, 29)),
    "clock-skew": KindInfo("An estimate of cluster time or of a node's clock is too far off.", (26, 28)),
    # The manager and the protocol
    "invalid-map": KindInfo("A map was used before it was durable, or does not follow the last one.", (1, 30, 39, 40)),
    "wrong-version": KindInfo("A cluster version was used before it was durable, or a member does not support it."),
    "false-death": KindInfo("The manager treated a live node as dead.", (31, 32, 33, 36, 38)),
    "forged-frame": KindInfo("A node accepted a frame or a request for which its sender lacks the right.", (38, 56)),
    "revoked-access": KindInfo("A user has a right although its removal was confirmed.", (57,)),
    "lost-user": KindInfo("A user lacks a right although its grant was confirmed.", (57,)),
    "lost-policy": KindInfo("A namespace lacks the policy that was confirmed, or has one that was removed.", (60,)),
    "malformed-frame": KindInfo("A node rejected a frame from a correct process as malformed."),
    "invariant": KindInfo("An assertion in a core failed."),
    # Liveness
    "unavailable": KindInfo("The cluster does not serve although no fault prevents it."),
    "no-convergence": KindInfo("Replicas, maps or watches do not catch up after all faults were healed."),
    "false-health": KindInfo("The status hides a stall, or reports one that has ended."),
    "leftover-lock": KindInfo("A transaction stays open, or a key stays locked, after its client has gone."),
    "forgotten-delete": KindInfo("A replica denies that a key has been written, although it was deleted.", (10,)),
    "leftover-tombstone": KindInfo("A replica keeps a tombstone that it no longer needs.", (10,)),
    "stuck-call": KindInfo("A client waits past a deadline, or for a dead node.", (26,)),
    "unbounded-step": KindInfo("One step of a node exceeded the bound on its work."),
    "livelock": KindInfo("A simulated node kept stepping without progress, or a run exceeded its processor time."),
    "crash": KindInfo("A process failed with an unexpected exception."),
}


class Violation(AssertionError):
    """A guarantee of zkv was violated. `kind` is a key of `KINDS`, and `str()` returns the message."""

    def __init__(self, kind: str, message: str) -> None:
        if kind not in KINDS:
            raise ValueError(f"unknown kind of violation {kind!r}; add it to tests.checkers.violations.KINDS")
        super().__init__(kind, message)  # with both arguments, the exception can be pickled
        self.kind = kind
        self.message = message

    def __str__(self) -> str:
        return self.message


def kind_of(error: BaseException) -> str:
    """Return the kind of violation that an exception from a simulation run represents."""
    if isinstance(error, Violation):
        return error.kind
    return "invariant" if isinstance(error, AssertionError) else "crash"
