"""Describe a cluster time that differs from the date."""

from __future__ import annotations

from typing import Final

from zkv.text.render import rough_duration

SEE_TROUBLESHOOTING: Final = 'see "Cluster time and the date" in docs/operating/troubleshooting.md'


def describe_offset(offset_s: float, other: str) -> str:
    """Say that cluster time is `offset_s` ahead of the clock that `other` names."""
    return f"cluster time is {rough_duration(abs(offset_s))} {'AHEAD of' if offset_s > 0 else 'BEHIND'} {other}"


def describe_saved_offset(offset_s: int) -> str:
    """Return the warning of a process that saves expiries, and whose date differs from cluster time."""
    offset = describe_offset(offset_s, "this machine's date")
    return f"{offset}, and the saved expiries are right only if that date is: {SEE_TROUBLESHOOTING}"


def describe_loaded_offset(offset_s: int) -> str:
    """Return the warning of a process that loads expiries, and whose date differs from cluster time."""
    offset = describe_offset(offset_s, "this machine's date")
    effect = "late" if offset_s > 0 else "early, or be skipped as expired"
    return f"{offset}; if that date is wrong, keys with a TTL can expire {effect}: {SEE_TROUBLESHOOTING}"
