"""The warehouse of a chaos test: run its clerks, and record the state that they leave."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Final

from tests.chaos.crews.crew import Crew
from tests.chaos.datatypes.clerk import QUEUE_NAME, Clerk
from tests.chaos.processes import TIMEOUT_S
from tests.checkers.violations import Violation
from zkv.client import Client
from zkv.errors import ZkvError

DRAIN_S: Final = 60.0
"""Time limit for completing the jobs that the clerks have left."""
LIST_ATTEMPTS: Final = 3


class Warehouse(Crew):
    """The crew of clerks. Call `record_final_state` when it has been closed and no transaction is open."""

    name = "warehouse"
    member_type = Clerk

    def record_final_state(self) -> list[Violation]:
        """Complete all jobs and list the containers of all generations, so that the checks can tell what was lost.

        Return a violation if that is not possible.
        """
        auditor = Clerk(replace(self.job, name="stocktaker"))
        try:
            with Client(self.job.manager, timeout_s=TIMEOUT_S) as kv:
                violations = _drain_queue(auditor, kv)
                for generation in range(auditor.generation() + 1):
                    if not any(auditor.list_all(kv, generation) for _ in range(LIST_ATTEMPTS)):
                        text = f"containers cannot be listed after the faults: {', '.join(auditor.report.errors)}"
                        return [*violations, Violation("unavailable", text)]
        except ZkvError as error:
            return [Violation("unavailable", f"the work queue is unavailable after the faults: {error!r}")]
        return violations


def _drain_queue(auditor: Clerk, kv: Client) -> list[Violation]:
    deadline_s = time.monotonic() + DRAIN_S
    while any((counts := kv.queue(QUEUE_NAME).counts()).values()):
        if time.monotonic() > deadline_s:
            return [Violation("no-convergence", f"jobs could not be completed within {DRAIN_S:g} s: {counts}")]
        auditor.complete_jobs(kv)
        if not counts["ready"]:
            time.sleep(0.1)  # until the jobs of the last clerks time out
    return []
