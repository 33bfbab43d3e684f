"""Configure a node's garbage collector so that it never traverses the stored entries.

CPython frees almost everything by reference counting. Its collector only finds cycles, and does so by traversing all
objects of a generation. With five million entries, a full collection pauses the node for more than a second and finds
nothing, because the core keeps tables of tuples and creates no cycles. Therefore:

- Only the young generation is collected, after every `YOUNG_THRESHOLD` new objects, so the pause does not grow with the
  number of entries. This frees cycles that libraries or exceptions leave behind. It also untracks plain tuples, which
  cannot be part of a cycle.
- Objects that survive a step are the node's long-lived state. `collect_and_freeze` moves them to the permanent
  generation, which is never collected. `gc.freeze` takes constant time.

The older generations thus stay empty. The drawback is that a cycle which is alive at the end of a step and becomes
garbage later is never freed. Reference counting frees all other objects, whether or not they are frozen.

This applies to the generations of CPython 3.11 to 3.13. CPython 3.14 has different ones, which were not measured.
"""

from __future__ import annotations

import gc
from typing import Final

YOUNG_THRESHOLD: Final = 5_000
"""Net number of new objects after which the young generation is collected. A collection takes under 0.5 ms."""
_NEVER: Final = 2**31 - 1


def configure() -> None:
    """Configure the collector of this process, and freeze the existing objects, such as modules and settings."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_THRESHOLD, _NEVER, _NEVER)


def collect_and_freeze() -> None:
    """Collect the garbage of the last step, and move the survivors to the permanent generation.

    The node calls this after every step. CPython's own threshold counts allocations minus deallocations, including
    those of frozen objects, so it would be reached late or never while entries are being overwritten.
    """
    gc.collect(0)
    gc.freeze()
