"""The clients of a chaos test that run transactions, and that are themselves killed, paused and interrupted.

- `crew`: starts several such clients, and kills and pauses them.
- `member`: the base class of the clients.
- `timer`: interrupts a transaction with an exception from a signal handler.
"""
