"""Runs `zkv.launcher.remote.agent`. Launchers of every release start the agent as `python -m zkv.remote.keeper`."""

from zkv.launcher.remote.agent import main

if __name__ == "__main__":
    main()
