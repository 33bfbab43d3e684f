"""The log level of each of the manager's events (`zkv.core.manager.event_log`)."""

from __future__ import annotations

import logging
import re
from typing import Final

from zkv.core.manager.effects import OperatorEvent
from zkv.core.manager.membership.absences import EXPECTED

_ROUTINE_OF_MANAGER: Final = re.compile(r"the manager .* with map …?\d+$|recovered cluster time|raised the epochs")


def level_of(event: OperatorEvent) -> int:
    """Return ERROR if data is unavailable or not backed up, WARNING for any other fault, and otherwise INFO."""
    match event.kind:
        case "lost" | "reset" | "backup_failed":
            return logging.ERROR
        case "suspect" | "down" | "death" | "doubt" | "isolated" | "separated" | "shunned":
            is_fault = event.data.get("absence") not in EXPECTED
        case "stall" | "full" | "layout_refused" | "protocol" | "adopted":
            is_fault = True
        case "disk" | "memory":  # these also report the end of the fault
            is_fault = bool(event.data.get("trouble") or event.data.get("over"))
        case "quota":  # a change of the policy has all its fields
            is_fault = "eviction" not in event.data
        case "manager":
            is_fault = not _ROUTINE_OF_MANAGER.match(event.text)
        case _:
            is_fault = False
    return logging.WARNING if is_fault else logging.INFO
