"""Add up the requests that the nodes have refused for the lack of a right."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any


def denial_status(reports: Iterable[Mapping[str, Any]]) -> dict[str, dict[str, int]]:
    """Return the field `denied` of the status: the count of each user, highest first."""
    total: Counter[str] = Counter()
    for report in reports:
        total.update(report["denied"])
    return {"denied": dict(total.most_common())}
