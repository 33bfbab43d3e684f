"""Run programs that use the real `AsyncClient` (`--recipes`).

- `programs`: the hosts with their clients, and the cancellation of tasks.
- `calls`: single calls, pipelines, `update` and `transact`, which must be strictly serializable.
- `locks`: exclusion, fencing tokens, renewal and loss.
- `mirrors`: the contents and the age of mirrors.
- `short_lived_keys`: the wait for a key that comes and goes.
- `part`: the part that runs all of them.
"""
