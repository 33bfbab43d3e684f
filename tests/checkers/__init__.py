"""The checkers of histories, which the simulator and the chaos test share.

linearizability    `History`, which checks the operations on single keys, scans and watches with these modules:
observations       the records of what clients observed
key_check          the conditions that every key must meet
special_keys       further conditions for counters, logs and keys that expire
scans_and_watches  the conditions for scans and watches
serializability    checks transactions
violations         `Violation`, which a failed check raises, and its kinds
stopping           ends a run early at a signal, so that its history is still checked
"""
