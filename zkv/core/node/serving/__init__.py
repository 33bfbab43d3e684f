"""Client requests, from validation to the reply. Retries are deduplicated in `deduplication`, using `sessions`.

- `admission`: decides whether a request is refused, deferred or executed.
- `deduplication`: recognises retries and duplicates, and replays their stored results.
- `executor`: executes the admitted operations.
- `validation`: rejects malformed requests and finds oversized keys and values.
- `sessions`: the stored results of each client's writes, which make retries idempotent.
- `replies`: a reply and what it waits for. `replication.primary` sends it after the commit.
- `fair_queue`: the requests and batches that did not fit into a step.
- `deferred`: the requests that wait briefly for a takeover, a lease recall or a scan slot.
- `scan`: pages through one shard with a hash cursor.
- `multi_shard_scan`: returns many small shards in one reply.
- `ranges`: reads tuple keys in order.
- `watch`: serves watches as long polls.
- `watch_history`: the recent writes from which watch events are taken.
"""
