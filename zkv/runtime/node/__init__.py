"""The storage node process."""
