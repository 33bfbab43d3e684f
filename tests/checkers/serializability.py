"""Check that a history of list-append transactions is strictly serializable.

The simulator and the chaos test share this checker. The method is that of Elle (Kingsbury and Alvaro, 2020). Each key
holds a list that starts empty, and transactions read lists and append unique elements to them. A read thus reveals the
order of all earlier appends to its key, so the check needs no search. A history passes if these conditions hold:

1. A read returns only elements that were appended to its key, each once, and none of a transaction that was reported as
   not done (G1a).
2. Of two reads of a key, one is a prefix of the other.
3. A transaction reads its own earlier appends, and otherwise the same list each time.
4. A read has all or none of another transaction's appends to the key (G1b), together and in order.
5. A read has the appends of every transaction that was acknowledged before the reader began.
6. The dependencies between committed transactions have no cycle. A transaction precedes the next one that appends to
   the same key (ww), those that read its appends (wr), those whose appends it did not read (rw), and those that began
   after it was acknowledged (real time).

A transaction with an unknown outcome counts as committed if a committed transaction read one of its appends. It may
have committed at any time after its start. The reads of all other unacknowledged transactions are ignored, because an
optimistic attempt that fails may have seen any state. The names of anomalies (G0 to G2) are those of Adya (1999).

Time and memory are linear in the size of the history, apart from sorting it.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.checkers.violations import Violation

OK, NOT_DONE, UNKNOWN = "ok", "not done", "unknown"
"""The outcomes of a transaction. They equal those of `tests.checkers.linearizability`."""
WW = "ww"
WR = "wr"
RW = "rw"
REAL_TIME = "real time"
MAX_SHOWN = 8
"""How many transactions of a cycle, and how many elements of a list, a message shows."""


class Append(NamedTuple):
    """A step that appends `element`, which is unique in the history, to the list at `key`."""

    key: Hashable
    element: Hashable

    def __str__(self) -> str:
        return f"append({self.key!r}, {self.element!r})"


class Read(NamedTuple):
    """A step that read the whole list at `key`, including the transaction's own appends. A missing key is empty."""

    key: Hashable
    elements: Sequence[Hashable]

    def __str__(self) -> str:
        omitted = ["…"] if len(self.elements) > MAX_SHOWN else []
        return f"read({self.key!r}) = [{', '.join([*omitted, *map(repr, self.elements[-MAX_SHOWN:])])}]"


@dataclass(eq=False, slots=True)
class Transaction:
    """One transaction, as its client observed it."""

    client: str
    start_ms: float
    end_ms: float = math.inf
    outcome: str = UNKNOWN
    """`OK` if the transaction committed, `NOT_DONE` if it certainly had no effect, and otherwise `UNKNOWN`."""
    steps: list[Append | Read] = field(default_factory=list)
    """The steps of its last attempt, in order. Reads may be left out, but appends that may have committed may not."""

    def __str__(self) -> str:
        return f"{self.start_ms:.1f}–{self.end_ms:.1f} {self.client} {self.outcome}: {'; '.join(map(str, self.steps))}"


def check(transactions: Iterable[Transaction]) -> None:
    """Raise `Violation` unless the history is strictly serializable. Raises ValueError if it is malformed."""
    history = _HistoryCheck(list(transactions))
    history.collect_reads()
    graph = _Graph(list(history.witness_of))
    for key, found in history.lists.items():
        history.check_list(key, found, graph)
    graph.add_real_time()
    cycle = graph.find_cycle()
    if cycle:
        raise _cycle_violation(cycle)


def _fail(kind: str, problem: str, *transactions: Transaction) -> Violation:
    return Violation(kind, "\n  ".join([f"{problem}:", *map(str, dict.fromkeys(transactions))]))


@dataclass(slots=True)
class _List:
    """What the history reveals about one key."""

    appends: dict[Transaction, list[Hashable]] = field(default_factory=dict)
    """The elements that each transaction tried to append."""
    longest: tuple[Hashable, ...] = ()
    longest_reader: Transaction | None = None
    readers: dict[Transaction, int] = field(default_factory=dict)
    """The length of the list that each committed reader saw, without its own appends."""


class _HistoryCheck:
    """Finds the committed transactions and the order of each list, and checks conditions 1 to 5."""

    def __init__(self, transactions: list[Transaction]) -> None:
        self.lists: dict[Hashable, _List] = defaultdict(_List)
        self.writer_of: dict[Hashable, Transaction] = {}
        acknowledged = sorted(
            (transaction for transaction in transactions if transaction.outcome == OK),
            key=lambda transaction: transaction.end_ms,
        )
        self.witness_of = {transaction: transaction for transaction in acknowledged}
        """For each committed transaction, the first acknowledged one that proves the commit."""
        for transaction in transactions:
            if transaction.outcome not in (OK, NOT_DONE, UNKNOWN) or transaction.end_ms < transaction.start_ms:
                raise ValueError(f"a transaction has an invalid outcome or ends before it starts: {transaction}")
            for step in transaction.steps:
                if isinstance(step, Append):
                    if step.element in self.writer_of:
                        raise ValueError(f"element {step.element!r} is appended twice; make all elements unique")
                    self.writer_of[step.element] = transaction
                    self.lists[step.key].appends.setdefault(transaction, []).append(step.element)

    def collect_reads(self) -> None:
        """Check the reads of the acknowledged transactions, and of those that these reads prove to be committed."""
        for witness in list(self.witness_of):
            pending = [witness]
            while pending:
                for writer in self._collect_reads_of(pending.pop()):
                    if writer not in self.witness_of:
                        self.witness_of[writer] = witness
                        pending.append(writer)

    def _collect_reads_of(self, reader: Transaction) -> list[Transaction]:
        """Check and record the reads of a committed transaction. Return the writers of elements that are new."""
        writers = []
        appended: dict[Hashable, tuple[Hashable, ...]] = {}
        for step in reader.steps:
            own = appended.get(step.key, ())
            if isinstance(step, Append):
                appended[step.key] = (*own, step.element)
                continue
            found = self.lists[step.key]
            elements = tuple(step.elements)
            writers += self._extend_order(step.key, elements, reader)
            length = len(elements) - len(own)
            if length < 0 or elements[length:] != own:
                raise _fail("wrong-result", f"a read of {step.key!r} does not end with the reader's appends", reader)
            if found.readers.setdefault(reader, length) != length:
                raise _fail("wrong-result", f"{step.key!r} changed between two reads of one transaction", reader)
        return writers

    def _extend_order(self, key: Hashable, elements: tuple[Hashable, ...], reader: Transaction) -> list[Transaction]:
        """Compare a read with the longest one of its key so far. Return the writers of the elements that it adds."""
        found = self.lists[key]
        writers = []
        is_prefix = elements[: len(found.longest)] == found.longest[: len(elements)]
        for element in elements[len(found.longest) :] if is_prefix else elements:
            writer = self.writer_of.get(element)
            if writer is None or element not in found.appends.get(writer, ()):
                raise _fail("phantom-read", f"{element!r} was read from {key!r}, but never appended to it", reader)
            if writer.outcome == NOT_DONE:
                raise _fail(
                    "failed-write-applied", f"G1a: {element!r} of a failed transaction was read", writer, reader
                )
            writers.append(writer)
        if writers and len(set(elements)) < len(elements):
            element = Counter(elements).most_common(1)[0][0]
            raise _fail("duplicate-write", f"{element!r} occurs twice in {key!r}", self.writer_of[element], reader)
        if not is_prefix:
            assert found.longest_reader is not None
            expected, other = next(pair for pair in zip(found.longest, elements, strict=False) if pair[0] != pair[1])
            problem = f"two reads of {key!r} have {expected!r} and {other!r} at the same position"
            raise _fail("incompatible-order", problem, found.longest_reader, reader)
        if writers:
            found.longest = elements
            found.longest_reader = reader
        return writers

    def check_list(self, key: Hashable, found: _List, graph: _Graph) -> None:
        """Check that each read of a key lies between two transactions and is recent, and add the key's dependencies."""
        writers, writers_within = self._order_writers(key, found)
        position_of = {writer: position for position, writer in enumerate(writers)}
        unread = [element for element in found.appends if element in self.witness_of and element not in position_of]
        first_missing = self._first_proven(writers, unread)
        last_readers = []
        for reader, length in found.readers.items():
            if length not in writers_within:
                writer = self.writer_of[found.longest[length - 1]]
                raise _fail("partial-transaction", f"G1b: a read has only some appends to {key!r}", writer, reader)
            seen = writers_within[length]
            if position_of.get(reader, seen) < seen:
                raise _fail("phantom-read", f"a transaction read its append to {key!r} before making it", reader)
            missing = first_missing[seen]
            if missing and self.witness_of[missing].end_ms < reader.start_ms:
                raise self._missing_append(key, missing, reader, was_read=missing in position_of)
            if seen:
                graph.add(writers[seen - 1], reader, WR, key)
            if seen < len(writers):
                graph.add(reader, writers[seen], RW, key)
            else:
                last_readers.append(reader)
        for writer, following in itertools.pairwise(writers):
            graph.add(writer, following, WW, key)
        if writers:
            graph.add_all(writers[-1:], unread, WW, key)
        graph.add_all(last_readers, unread, RW, key)

    def _order_writers(self, key: Hashable, found: _List) -> tuple[list[Transaction], dict[int, int]]:
        """Return the writers of the longest read in order, and their number for each length that a commit left."""
        writers: list[Transaction] = []
        writers_within = {0: 0}
        length = 0
        while length < len(found.longest):
            writer = self.writer_of[found.longest[length]]
            appended = found.appends[writer]
            read = list(found.longest[length : length + len(appended)])
            if read != appended[: len(read)]:
                assert found.longest_reader is not None
                problem = f"the appends of a transaction to {key!r} are incomplete, separated or out of order"
                raise _fail("partial-transaction", problem, writer, found.longest_reader)
            writers.append(writer)
            length += len(appended)
            writers_within[length] = len(writers)
        return writers, writers_within

    def _first_proven(self, writers: list[Transaction], unread: list[Transaction]) -> list[Transaction | None]:
        """Return, for a read of the first n writers, the missing writer that was first known to be committed."""

        def proven_ms(transaction: Transaction | None) -> float:
            return self.witness_of[transaction].end_ms if transaction else math.inf

        first = [min(unread, key=proven_ms, default=None)]
        for writer in reversed(writers):
            first.append(min(first[-1], writer, key=proven_ms))
        return first[::-1]

    def _missing_append(self, key: Hashable, writer: Transaction, reader: Transaction, *, was_read: bool) -> Violation:
        if writer.outcome == OK:
            return _fail(
                "lost-write", f"a read of {key!r} lacks an append that was acknowledged before", writer, reader
            )
        involved = writer, self.witness_of[writer], reader
        if was_read:
            return _fail("stale-read", f"a read of {key!r} lacks a transaction that was visible before", *involved)
        return _fail("partial-transaction", f"a transaction took effect, but not on {key!r}", *involved)


class _Edge(NamedTuple):
    """A dependency between two nodes of a `_Graph`."""

    source: int
    target: int
    kind: str
    key: Hashable


_Cycle = list[tuple[Transaction, _Edge]]
"""Transactions, each with the reason why it precedes the next."""


class _Graph:
    """The dependencies between committed transactions.

    The first nodes are the transactions. The others are junctions, through which m transactions precede n others with
    m + n edges instead of m * n.
    """

    def __init__(self, transactions: list[Transaction]) -> None:
        self.transactions = transactions
        self.node_of = {transaction: node for node, transaction in enumerate(transactions)}
        self.edges: list[list[_Edge]] = [[] for _ in transactions]

    def add(self, source: Transaction, target: Transaction, kind: str, key: Hashable) -> None:
        """Record that `source` precedes `target`, unless they are the same."""
        if source is not target:
            self._link(self.node_of[source], self.node_of[target], kind, key)

    def add_all(self, sources: list[Transaction], targets: list[Transaction], kind: str, key: Hashable) -> None:
        """Record that each source precedes each target other than itself."""
        if not sources or not targets:
            return
        # A transaction on both sides would reach itself through a junction, so it takes the junction's place.
        both = min((self.node_of[transaction] for transaction in set(sources).intersection(targets)), default=None)
        middle = self._add_junction() if both is None else both
        for transaction in sources:
            self._link(self.node_of[transaction], middle, kind, key)
        for transaction in targets:
            self._link(middle, self.node_of[transaction], kind, key)

    def add_real_time(self) -> None:
        """Order each acknowledged transaction before all that began later, through a chain of one junction for each."""
        acknowledged = sorted(
            (transaction for transaction in self.transactions if transaction.outcome == OK),
            key=lambda transaction: transaction.end_ms,
        )
        junctions = [self._add_junction() for _ in acknowledged]
        for transaction, junction in zip(acknowledged, junctions, strict=True):
            self._link(self.node_of[transaction], junction, REAL_TIME)
        for junction, following in itertools.pairwise(junctions):
            self._link(junction, following, REAL_TIME)
        ends_ms = [transaction.end_ms for transaction in acknowledged]
        for node, transaction in enumerate(self.transactions):
            ended = bisect.bisect_left(ends_ms, transaction.start_ms)
            if ended:
                self._link(junctions[ended - 1], node, REAL_TIME)

    def _add_junction(self) -> int:
        self.edges.append([])
        return len(self.edges) - 1

    def _link(self, source: int, target: int, kind: str, key: Hashable = None) -> None:
        if source != target:
            self.edges[source].append(_Edge(source, target, kind, key))

    def find_cycle(self) -> _Cycle:
        """Return a short cycle, or an empty list if there is none."""
        start = self._node_on_cycle()
        if start is None:
            return []
        cycles = (self._shortest_cycle(edge.source) for edge in self._shortest_cycle(start)[:MAX_SHOWN])
        return [(self.transactions[edge.source], edge) for edge in min(cycles, key=len)]

    def _node_on_cycle(self) -> int | None:
        """Sort the graph topologically. If nodes remain, walk backwards among them until a transaction repeats."""
        incoming = [0] * len(self.edges)
        for edge in itertools.chain.from_iterable(self.edges):
            incoming[edge.target] += 1
        ready = [node for node, count in enumerate(incoming) if not count]
        while ready:
            for edge in self.edges[ready.pop()]:
                incoming[edge.target] -= 1
                if not incoming[edge.target]:
                    ready.append(edge.target)
        before = {edge.target: node for node, count in enumerate(incoming) if count for edge in self.edges[node]}
        if not before:
            return None
        node = min(before)
        visited = set()
        while node not in visited or node >= len(self.transactions):
            visited.add(node)
            node = before[node]
        return node

    def _shortest_cycle(self, start: int) -> list[_Edge]:
        """Return the edges that leave transactions on the cycle through `start` that has the fewest transactions."""
        reached_by: dict[int, _Edge] = {}
        queue = deque([start])
        while start not in reached_by:
            for edge in self.edges[queue.popleft()]:
                if edge.target in reached_by:
                    continue
                reached_by[edge.target] = edge
                if edge.target < len(self.transactions):
                    queue.append(edge.target)
                else:
                    queue.appendleft(edge.target)  # a junction does not lengthen the path
        path = [reached_by[start]]
        while path[-1].source != start:
            path.append(reached_by[path[-1].source])
        return [edge for edge in reversed(path) if edge.source < len(self.transactions)]


_REASONS = {
    WW: "{source} appended to {key!r} before {target} did",
    WR: "{target} read what {source} appended to {key!r}",
    RW: "{source} read {key!r} without the append of {target}",
    REAL_TIME: "{source} was acknowledged before {target} began",
}


def _cycle_violation(cycle: _Cycle) -> Violation:
    """Return a violation that names the anomaly, and explains why each transaction must precede the next."""
    kinds = Counter(edge.kind for _, edge in cycle)
    if kinds[RW] > 1:
        anomaly = "G2"
    elif kinds[RW]:
        anomaly = "G-single"
    elif kinds[WR]:
        anomaly = "G1c"
    else:
        anomaly = "G0"
    lines = [f"{anomaly}{'-realtime' if kinds[REAL_TIME] else ''}: {len(cycle)} transactions form a cycle:"]
    for number, (transaction, edge) in enumerate(cycle[:MAX_SHOWN], 1):
        reason = _REASONS[edge.kind].format(source=f"T{number}", target=f"T{number % len(cycle) + 1}", key=edge.key)
        lines += [f"T{number} = {transaction}", f"  {edge.kind}: {reason}"]
    if len(cycle) > MAX_SHOWN:
        lines.append(f"and {len(cycle) - MAX_SHOWN} more")
    return Violation("dependency-cycle", "\n  ".join(lines))
