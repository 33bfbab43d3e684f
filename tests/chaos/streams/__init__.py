"""The streams of a chaos test, which are written and followed throughout the faults.

- `worker`: the producers, and the followers of blocking and asynchronous clients.
- `check`: compares what each follower has received with what the producers were told.
"""
