"""Deliberate bugs that show whether the checks detect violations."""
