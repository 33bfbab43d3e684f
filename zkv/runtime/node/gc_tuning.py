"""Sets up the garbage collector of a node so that it never traverses the stored entries.

CPython frees nearly everything by reference counts. Its collector only finds cycles, by traversing all objects of a
generation. A full collection of a node with five million entries stops the node for more than a second, and finds
nothing: the cores keep tables of tuples and make no cycles. Therefore:

- Only the young generation is collected, after every `YOUNG` new objects. So the pause does not grow with the number of
  entries. This finds cycles that libraries or exceptions leave behind, and takes plain tuples off the collector's
  lists, because they cannot be part of a cycle.
- Objects that are alive between two turns are the node's state, and meant to stay. `rest` moves them to the permanent
  generation, which is never collected. This takes the same short time for any number of objects (`gc.freeze`).

So the older generations stay empty, and are never collected. The price: a cycle that is alive at the end of a turn and
is dropped later is never freed. Reference counts free all other objects, frozen or not.

This holds for the generations of CPython 3.11 to 3.13. CPython 3.14 has others, which were not measured.
"""

from __future__ import annotations

import gc
from typing import Final

YOUNG_THRESHOLD: Final = 5_000
"""The young generation is collected after so many objects were made and not freed. This takes less than half a
millisecond."""
_NEVER: Final = 2**31 - 1


def configure() -> None:
    """Set up the collector of this process. Objects that exist now (modules, settings) stay for good."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_THRESHOLD, _NEVER, _NEVER)


def collect_and_freeze() -> None:
    """Collect the objects that the last turn has made, and make the survivors permanent.

    Called after each turn, because CPython's own threshold would be reached late or never while entries are
    overwritten: it counts objects made less objects freed, frozen ones included.
    """
    gc.collect(0)
    gc.freeze()
