"""The clients of a chaos test that run transactions, and that are themselves killed, paused and interrupted.

- `crew`: starts several such clients, and kills and pauses them.
- `member`: the parameters of the clients, and the base class of those that use zkv's own client.
- `timer`: interrupts a transaction with an exception from a signal handler.

The bank, the warehouse and the gateways each have a crew of three client processes, which are paused, killed and
replaced every few seconds, often in the middle of a commit. The workers of the consumer groups are a fourth crew.
"""
