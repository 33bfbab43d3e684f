"""The source of random identifiers, delays and choices outside the cores.

The functions of the module `random` share one generator with the program. If several processes seed it alike, they
would draw the same identifiers, and each draw of zkv would change the program's own sequence.
"""

from __future__ import annotations

import random
from typing import Final

SYSTEM_RANDOM: Final = random.SystemRandom()
"""It has no state, so a forked child does not repeat the numbers of its parent."""
