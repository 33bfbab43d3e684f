"""The launcher's run directory and data directory."""
