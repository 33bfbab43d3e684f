"""Run `zkv-launch` from a checkout, without installing zkv: `python launch/launch.py …`."""

from __future__ import annotations

import sys
from pathlib import Path

# Import zkv from this checkout, even if another one is installed.
sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

try:
    from zkv.cli.launch import main
except ModuleNotFoundError as error:
    sys.exit(
        f"launch.py: {error.name} is not installed: run `make demo` to create an environment with zkv's dependencies"
    )

if __name__ == "__main__":
    main(prog_name="launch.py")
