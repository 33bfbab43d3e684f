"""The invariants that the simulator checks."""
