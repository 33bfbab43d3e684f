"""`python -m zkv`: the `zkv` command, for environments whose scripts are not on the PATH."""

from zkv.cli.main import main

if __name__ == "__main__":
    main()
