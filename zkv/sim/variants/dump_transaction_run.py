"""A simulation run with both dumps and transactions, in which every complete dump must have the bank's total."""

from __future__ import annotations

from zkv.checkers.violations import Violation
from zkv.sim.run import SimRun
from zkv.sim.transactions.functions import balance_of
from zkv.sim.transactions.namespace import as_named
from zkv.sim.variants.dump_clients import SimulatedDump, entries_of
from zkv.sim.variants.dump_run import DumpRun
from zkv.sim.variants.transaction_run import TransactionRun


class DumpTransactionRun(TransactionRun, DumpRun):
    """A run with dumps, loads and transactions (SAFETY 49). The loads leave out the transactions' keys."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.transactions.favour_transfers()

    def _on_dumped(self, dump: SimulatedDump) -> None:
        """Check that the balances add up to 0, unless an account was evicted or a shard was reset."""
        super()._on_dumped(dump)
        accounts = set(self.transactions.actions.accounts)
        if self.sim.counters["shards reset"] or not accounts.isdisjoint(self.transactions.timeline.evicted):
            return
        held = {key: value for key, (value, _) in entries_of(dump.data).items() if as_named(key) in accounts}
        self.sim.counters["bank totals checked in dumps"] += bool(held)
        if total := sum(map(balance_of, held.values())):
            raise Violation("wrong-dump", f"the balances in a dump add up to {total} instead of 0: {held}")


def choose_run(seed: int) -> SimRun:
    """Return the run of a seed with dumps. Half of the seeds also have transactions."""
    return DumpTransactionRun(seed) if seed.bit_count() % 2 else DumpRun(seed)
