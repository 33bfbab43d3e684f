"""Operator commands, and the status that the manager reports."""
