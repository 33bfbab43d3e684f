"""Run two real gateways and their Redis clients (`--gateway`).

- `redis`: a Redis client.
- `servers`: the gateways, with their settings and faults.
- `appends`: commands, pipelines, transactions and abandoned writes on shared keys, which must be strictly serializable.
- `dialogues`: commands on private keys, whose replies are known.
- `pops`: blocking pops.
- `timeouts`: clients that time out and resend, and expiries that are held.
- `messages`: Pub/Sub.
- `part`: the part that runs all of them.
"""
