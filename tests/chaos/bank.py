"""The bank of a chaos test: open its accounts, run its tellers, and check the state that they leave.

The bank has 24 accounts in many shards. `teller` describes its transactions.
"""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Final

from tests.chaos.crews.crew import Crew
from tests.chaos.processes import TIMEOUT_S
from tests.chaos.teller import ACCOUNTS, OPENING_BALANCE, READ_GENERATIONS, Teller
from tests.checkers.violations import Violation
from zkv.client import Client
from zkv.errors import ZkvError
from zkv.runtime.client.admin_link import AdminLink

CLEANUP_S: Final = 20.0
"""Time limit for the nodes of a healthy cluster to finish the transactions that tellers have left."""


class Bank(Crew):
    """The crew of tellers. Call `check_final_state` when all crews have been closed."""

    name = "bank"
    member_type = Teller

    def open(self) -> None:
        """Create the accounts and start the tellers."""
        with Client(self.job.manager, timeout_s=5 * TIMEOUT_S) as kv:
            kv.mput(dict.fromkeys(ACCOUNTS, OPENING_BALANCE), atomic=True)
        super().open()

    def check_final_state(self) -> list[Violation]:
        """Check that no transaction stays open, that each account can be written, and that the total is right.

        The final reads are recorded like those of a teller, and so is a wrong total.
        """
        auditor = Teller(replace(self.job, name="auditor"))
        newest = auditor.generation()
        try:
            violations = self._await_cleanup()
            with Client(self.job.manager, timeout_s=TIMEOUT_S) as kv:
                violations += _write_each_account(kv)
                generations = range(max(0, newest - READ_GENERATIONS + 1), newest + 1)
                if not (auditor.audit(kv) and all(auditor.read_lists(kv, number) for number in generations)):
                    errors = ", ".join(auditor.report.errors)
                    violations.append(Violation("unavailable", f"a transaction failed after the faults: {errors}"))
        except ZkvError as error:
            return [Violation("unavailable", f"the bank is unavailable after the faults: {error!r}")]
        return violations

    def _await_cleanup(self) -> list[Violation]:
        deadline_s = time.monotonic() + CLEANUP_S
        with AdminLink(self.job.manager, timeout_s=TIMEOUT_S) as link:
            while True:
                status = link.status()
                reports = link.timings(status)
                still_open = {
                    node["name"]: reports.get(node["boot"], {}).get("open_transactions")
                    for node in status["nodes"]
                    if node["state"] == "up"
                }
                if set(still_open.values()) == {0}:
                    return []
                if time.monotonic() > deadline_s:
                    text = f"open transactions by node, {CLEANUP_S:g} s after the last client (None if not reported)"
                    return [Violation("leftover-lock", f"{text}: {still_open}")]
                time.sleep(0.2)


def _write_each_account(kv: Client) -> list[Violation]:
    """Write each account without changing its balance, and return a violation for each write that fails."""
    pipeline = kv.pipeline(return_exceptions=True)
    for account in ACCOUNTS:
        pipeline.incr(account, 0)
    return [
        Violation("leftover-lock", f"{account} cannot be written after the faults: {result!r}")
        for account, result in zip(ACCOUNTS, pipeline.execute(), strict=True)
        if isinstance(result, ZkvError)
    ]
