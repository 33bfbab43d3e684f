"""The *crowd* of a chaos test: many callers in one process, which all use the same key at the same time.

- `worker`: runs the callers, as tasks and as threads.
- `check`: checks the results of one burst of calls.
"""
