"""Client requests, from validation to the reply. Retries are deduplicated in `deduplication`, using `sessions`.

- `dispatcher`: parses each request, and chooses the handler of its kind.
- `handlers/`: each validates and serves one kind of request.
- `request`: a request as the handlers see it.
- `validation`: the checks that several handlers make.
- `admission`: decides whether a request waits, and which of its operations are executed.
- `deduplication`: recognises retries and duplicates, and replays their stored results.
- `executor`: executes the admitted operations on single keys.
- `sessions`: the stored results of each client's writes, which make retries idempotent.
- `replies`: a reply and what it waits for. `replication.primary` sends it after the commit.
- `fair_queue`: the requests and batches that did not fit into a step.
- `deferred`: the requests that wait briefly for an earlier write, a takeover, a lease recall or a scan slot.
- `order`: keeps a request from overtaking a write of its client, in whichever queue that waits.
- `scan`: pages through one shard with a hash cursor.
- `watch`: serves watches as long polls.
- `watch_history`: the recent writes from which watch events are taken.
"""
