"""The clients of a chaos test that run transactions, and that are themselves killed, paused and interrupted.

- `crew`: starts several such clients, and kills and pauses them.
- `member`: the base class of the clients.
- `timer`: interrupts a transaction with an exception from a signal handler.

The bank and the warehouse each have a crew of three client processes, which are paused, killed and replaced every few
seconds, often in the middle of a commit.
"""
