"""The checkers of histories, which the simulator and the chaos test share.

linearizability    checks the operations on single keys, scans and watches
serializability    checks transactions
violations         `Violation`, which a failed check raises, and its kinds
"""
