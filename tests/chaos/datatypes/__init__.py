"""The *warehouse* of a chaos test: ranges, collections and a work queue, used alone and in transactions.

Its clients, the *clerks*, put uniquely named items into *containers* and take them out again. A container is a hash, a
deque, a sorted set or a range of tuple keys. Each generation has its own containers, and all share one work queue.

- `warehouse`: the crew of clerks, and the reading of the final state.
- `clerk`: chooses and records the calls.
- `containers`: executes a step on a real container.
- `history`: the steps, their records, and the calls that the checks read from them.
- `model`: searches for a serial order that explains all results of the containers.
- `item_check`, `job_check`: the checks of the containers and of the queue.
- `summary`: runs the checks, and counts what they have covered.
"""
