"""Planted bugs, like those in `plants`, by somebody who knew the rules and the code, but had not seen the checks.

Whoever writes a check knows what it finds. These bugs show what else random seeds find: at first five of them went
unnoticed in 300 seeds. For each either a check was missing, or the situation in which it does harm.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from zkv.core.client.calls import Batch
from zkv.core.client.fast_path import FastPath as ClientAlone
from zkv.core.client.sending import Sender
from zkv.core.client.unanswered import Unanswered
from zkv.core.manager.cluster_clock import ClusterClock
from zkv.core.manager.map_builder import MapBuilder
from zkv.core.manager.membership.roster import Roster
from zkv.core.manager.shards import reconfigure, scheduler
from zkv.core.mapsync.follower import Follower, MapUpdate
from zkv.core.node.replication.peers import Peers
from zkv.core.node.replication.primary import Primary
from zkv.core.node.replication.read_leases import ReadLeases
from zkv.core.node.replication.takeover import Takeovers
from zkv.core.node.serving.executor import Executor
from zkv.core.node.serving.multi_shard_scan import MultiScanReply, MultiScans
from zkv.core.node.serving.scan import ShardScan
from zkv.core.node.serving.sessions import BatchRecord
from zkv.core.node.serving.watch_history import History
from zkv.core.node.storage.timing_wheel import TimingWheel
from zkv.core.protocol import wire
from zkv.core.shardmap import Delta
from zkv.sim.mutations.catalog import MUTATIONS, Mutation, Patch


def blind_mutation(function: Mutation) -> Mutation:
    """Register a plant."""
    MUTATIONS["unseen-" + function.__name__.replace("_", "-")] = function
    return function


@blind_mutation
def takeovers_end_one_batch_early(patch: Patch) -> None:
    """A takeover ends when members have acknowledged the batch *before* the one with what they lacked.

    P's last write reached N and not C; P dies. N sends it to C, serves at once, and shows it (or tells a retry that it
    is done). The batch is lost and N dies: C takes over, and the write that was seen or acknowledged is gone.
    """
    patch.edit(Takeovers, "_is_acked", "acked >= seq", "acked >= seq - 1")


@blind_mutation
def read_leases_outlast_the_primarys(patch: Patch) -> None:
    """A read lease always lasts for a whole lease, although the primary's own may be about to end.

    {P, B} are cut off from {N, M}. Just before its lease from N ends P gives B a read lease. N waits for P's lease,
    which was all that it knew of, serves, and takes a write; B still reads, and shows the value before.
    """
    patch.edit(
        ReadLeases, "grant", "min(group.until_ms for group in groups) - state.now_ms", "float(state.settings.lease_ms)"
    )


@blind_mutation
def retries_looked_up_in_an_old_index(patch: Patch) -> None:
    """The index by which retries are found is not made anew when a further part of the batch is remembered.

    Of a batch the first try executes a part, since a shard is not served yet. The second looks the batch up, which
    makes the index, and executes the rest; its answer is lost. The third does not find the rest, and executes it a
    second time: an increment counts twice, or a later write of somebody else is overwritten.
    """
    patch.edit(BatchRecord, "add", "self._by_index = None", "pass")


@blind_mutation
def reads_wait_for_their_first_version(patch: Patch) -> None:
    """A read of several keys waits for the commit of the first uncommitted version that it shows, not of the newest.

    P has written a and then b. A read shows both, and leaves when a is committed. P dies before the backups have b:
    what the read showed of b is gone, and the next read shows the value before.
    """
    patch.edit(Executor, "_depend_on_versions", "if counter > waits.get(group, 0):", "if group not in waits:")


@blind_mutation
def expiry_slots_end_too_soon(patch: Patch) -> None:
    """A slot of the timing wheel counts as over one millisecond before its end.

    A primary reclaims in the very millisecond before an entry's expiry, and that expiry is the last of its slot. The
    entry is taken out of the wheel, is not due yet, and is forgotten there: nothing deletes it any more. Unless some
    other entry is due at that moment, reads show it for good after its expiry.
    """
    patch.edit(TimingWheel, "take", "now_ms + 1 >> bits", "now_ms + 2 >> bits")


@blind_mutation
def histories_inherited_but_for_the_last_event(patch: Patch) -> None:
    """A new copy inherits the history of its shard without the last event before the copy was begun.

    A watcher is cut off while a shard moves from P to L. Its token is older than the last write before the fill. It
    goes on at L, and is never told of that write; nothing says that there is a gap.
    """
    patch.edit(History, "inherit", "event.version <= version", "event.version < version")


@blind_mutation
def surveys_silent_about_unserved_shards(patch: Patch) -> None:
    """A survey names the shards that it left out for want of room, but not those that are not served here now.

    A client surveys P by an old map, just after a shard went from P to N (or while a takeover lasts for longer than
    requests wait). The client takes the shard for empty: keys that exist all the time are missing in a scan.
    """
    patch.edit(MultiScans, "execute", "if one in omitted]", "if one in left]")


@blind_mutation
def map_changes_applied_over_a_gap(patch: Patch) -> None:
    """A change of the map is applied even if changes before it are missing: each names whole entries, after all.

    The broadcast of map 11 (s goes from P to N) is lost, that of map 12 (about t) arrives at P, or at a client. It has
    map 12 now, asks for nothing, and never learns of s. P goes on serving s with grants that seem to know all, beside
    N; the client asks P for s until that entry changes again, and its calls time out.
    """
    former = Follower.read_update

    def news(self: Follower, source: Any, header: Any, frame: bytes, known: Any, now_ms: float) -> MapUpdate | None:
        if header.kind == wire.MAP_DELTA and known.version:
            delta = Delta.from_wire(wire.decode_body(frame))
            if delta.base > known.version and delta.cluster == known.cluster:
                self.pulls.on_reply(source)
                new = replace(known, version=delta.base).with_changes(delta)
                new.check(delta)
                return MapUpdate(new, delta, frame[wire.HEADER.size :])
        return former(self, source, header, frame, known, now_ms)

    patch.set(Follower, "read_update", news)


@blind_mutation
def refusals_end_the_doubt(patch: Patch) -> None:
    """A definite refusal of a retry makes the client forget that an earlier try may have been done.

    The answer to an increment is lost. The retry meets a takeover and is refused, again and again until the deadline.
    The caller is told "certainly not done"; the first try was done, and everybody reads it.
    """
    patch.edit(
        Batch,
        "merge",
        "self.in_doubt.add(index)",
        "self.in_doubt.add(index)\n        elif latest:\n            self.in_doubt.discard(index)",
    )


@blind_mutation
def any_answer_is_that_of_the_only_call(patch: Patch) -> None:
    """On the client's short way any plain answer of the node counts as that of the call, for only one is under way.

    A put has timed out and its late answer comes, or the network repeats an answer, while the next call is under way.
    That call ends with the answer of the former one: a read shows another key's value, or a write is reported done
    that has not been executed yet, and may be lost. Its own answer then ends the call after it.
    """
    patch.edit(ClientAlone, "receive", "request != sent.request", "type(value) is list")


@blind_mutation
def first_failure_speaks_for_all(patch: Patch) -> None:
    """If a call fails, all its open operations in a batch get the failure of the first of them.

    A batch has writes of two shards. That of the first was refused by each try; that of the second was sent to a node
    that did it and gave no answer. At the deadline both are reported as certainly not done.
    """
    patch.edit(Unanswered, "fail", "for index in indices]", "for index in indices[:1]] * len(indices)")


@blind_mutation
def moves_wait_for_nobody(patch: Patch) -> None:
    """An entry by which the manager moves a shard has no wait list: nobody has failed, so there is nobody to wait for.

    A shard moves from P to N. The new map does not reach P, which still holds grants of N and of the others. N serves
    at once and takes a write; P shows the value before until its lease ends. (A member that leaves a set may also go
    on reading under its read lease, although the primary stays.)
    """
    patch.edit(
        scheduler, "next_entry", "active == shard.epoch)", "active == shard.epoch) if withheld is not None else ()"
    )


@blind_mutation
def returned_members_never_trusted(patch: Patch) -> None:
    """A member that was taken for down and came back never counts as fresh again (two operands are exchanged).

    B was cut off for a second, long ago. Now P, with which it holds a shard, falls silent without a proof of its
    death. The manager waits for a member with fresh heartbeats, and there is none: the shard is not served until P
    comes back, although B is well and has everything.
    """
    patch.edit(Roster, "_trusted", "awake_ms - since_ms", "since_ms - awake_ms")


@blind_mutation
def restarted_managers_run_ahead(patch: Patch) -> None:
    """A restarted manager takes the cluster time in a heartbeat for that of its own start, not of the present moment.

    Its cluster time is ahead by the time that it has listened: half a second to two. Nodes that know the time follow
    slowly, a node that joins now believes it at once. Where that one becomes primary, entries expire that much too
    early; if others lead again, new expiries differ likewise.
    """
    patch.edit(ClusterClock, "observe", "cluster_ms - now_ms", "cluster_ms - self._since_ms")


@blind_mutation
def postponed_change_forgotten(patch: Patch) -> None:
    """The manager does not remember that a change was postponed, and decides anew only when a member's state changes.

    P counts as down while B, the other member, is suspected for a moment: the change waits for B. B's next heartbeat
    ends the suspicion, which changes no state, so nobody looks again: the shard stays with P, and is not served.
    """
    patch.edit(MapBuilder, "_fail_over", "self._postponed = changes.postponed", "self._postponed = False")


@blind_mutation
def survey_keeps_what_it_read_of_lost_shards(patch: Patch) -> None:
    """A survey that waits for a commit when its node loses a shard is sent with what it read of that shard.

    P has a write that not all backups have; a survey shows it, and waits. P learns that the shard is N's. The survey
    need not wait any more, and leaves with the write. N never had it: a scan has shown what never was.
    """

    def demote(self: MultiScanReply, shards: set[int]) -> None:
        self.shards = [shard for shard in self.shards if shard not in shards]
        self.blocked -= shards

    patch.set(MultiScanReply, "demote", demote)


@blind_mutation
def chunks_commit_what_went_before(patch: Patch) -> None:
    """Replication: a batch that needs no commit (a chunk of a fill, a re-sent tail) moves its stream's commit point to
    itself, past writes that are still uncommitted.

    B backs up s with C, and is being filled with t, all by P. A write of s has reached B and not C when P sends B a
    chunk. B takes the write for committed: it shows it under a read lease, and forgets it as part of its tail. P dies.
    Nobody can give C what it lacks: the takeover fails or never ends; or C leads, and the value that was seen is gone.
    """
    patch.edit(Peers, "send_batch", "elif not stream.uncommitted:", "else:")


@blind_mutation
def second_changes_end_the_wait(patch: Patch) -> None:
    """Takeover: a primary whose epoch changes once more *during* its takeover counts as one that was active and stays.

    P is cut off from the manager, and N takes over: it has to wait until P's lease has run out. Before that another
    member leaves the set, and the epoch changes again. N takes itself for the primary that stays, waits no longer, and
    takes a write; P still shows x the value before.
    """
    former = Takeovers.begin

    def begin(self: Takeovers, shard: int, entry: Any, *, stays: bool) -> None:
        running = self.running.get(shard)
        led = running is not None and running.epoch + 1 == entry.epoch
        former(self, shard, entry, stays=stays or led)

    patch.set(Takeovers, "begin", begin)


@blind_mutation
def joined_groups_take_further_shards(patch: Patch) -> None:
    """Fills: a shard is added to a group with the same backups and learners, also if the learner has joined already.

    P has filled L with s, and reported it; before the manager makes L a member, P activates t with the same backups and
    learner. The fill of the group counts as reported: L gets t, and nobody ever tells the manager. t stays with one
    copy too few for good. (If L had joined and was not reported yet, t may be reported with s before it was sent.)
    """
    patch.edit(Primary, "activate", "group is None or group.joined", "group is None")


@blind_mutation
def shards_that_leave_take_the_batch_along(patch: Patch) -> None:
    """Sessions: if a node gives up a shard, it forgets each part of a batch that touches the shard, also what the part
    says of other shards.

    x increments keys of s and t with one request to P. The answer is lost, and just then s moves away from P. x tries
    again: P, still primary of t, does not know the operation any more, and increments t's key a second time.
    """
    patch.edit(BatchRecord, "forget", "[row for row in part.rows() if row[1] not in shards]", "[]")


@blind_mutation
def returned_leases_come_back(patch: Patch) -> None:
    """Leases: a backup that is asked to return its read leases returns those that it has, and still takes the one that
    is under way.

    P grants B a read lease. A client asks P for an early acknowledgement, and P recalls the leases; the recall
    overtakes the grant. B returns all, and then takes the grant. P acknowledges the write before B has it, and B shows
    the value before.
    """
    patch.edit(ReadLeases, "on_recall", " if asked > token", "")


@blind_mutation
def filled_learners_save_no_shard(patch: Patch) -> None:
    """Manager: if no member of a set is left, the set stays as it is, even if a learner has all of the data.

    P holds a shard alone and has filled L; the manager has noted that. P dies before the next heartbeat, in which L
    would have become a member. Nobody ever serves the shard again, although L is well and has everything.
    """
    patch.edit(reconfigure, "survivors", "keep = stay + ready", "keep = stay and stay + ready")


@blind_mutation
def ended_operations_sent_again(patch: Patch) -> None:
    """Client: a retry that waits in the queue of a node is sent as it was queued, with operations that ended meanwhile.

    Writes of two callers share a batch, and are refused: the shard has moved to N. The retry is queued for N, which
    does not answer greetings yet. The first caller's time is over, and it is told "certainly not done". Then N answers,
    and both writes are sent and executed.
    """
    patch.edit(Sender, "_send_attempt", "not batch.remaining.issuperset(attempt.indices)", "False")


@blind_mutation
def new_walks_skip_where_they_begin(patch: Patch) -> None:
    """Scans: a walk that begins at a cursor takes only the keys *behind* it, but the cursor is the next key's hash.

    A client has got the first page of a shard, and its node dies, or drops the walk. The next node begins a new walk at
    the client's cursor, and leaves out the one key that was next: a scan lacks a key that exists all the time.
    """
    patch.edit(ShardScan, "sort", "row[0] >= cursor", "row[0] > cursor")


__all__ = ["MUTATIONS"]
"""All plants, those of `plants` included."""
