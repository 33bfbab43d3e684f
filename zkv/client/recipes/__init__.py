"""Locks, queues, caches and other tools that are built on the operations of a client."""
