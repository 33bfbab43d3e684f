"""Holds `keeper`, the path by which a launcher of the last release starts an agent. See `zkv.migrations.launchers`."""
