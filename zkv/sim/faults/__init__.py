"""Fault injection for simulation runs."""
