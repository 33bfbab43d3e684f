"""Runs `zkv.launcher.remote.agent` for a launcher of the last release, which needs new agents during an upgrade."""

from zkv.launcher.remote.agent import main
from zkv.migrations.launchers import FORMER_AGENT_VERSION

if __name__ == "__main__":
    main(FORMER_AGENT_VERSION)
