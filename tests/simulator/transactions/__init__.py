"""A workload of transactions that any run can add, and its checks. `tests.simulator.variants.transaction_run` adds it.

- `workload`: starts the clients, and checks the cluster after healing.
- `clients`: kills and pauses them, and checks what they leave on the nodes. `tests.simulator.groups` uses it too.
- `functions`: what the clients do, in transactions and with plain operations on the same keys.
- `watched_reads`: transactions with watched keys, and those of a client that may not take locks.
- `collection_actions`: what they do with the modelled keys, which hold collections, queues and numbers.
- `model`, `model_collections`: a model of those keys.
- `random_calls`, `model_calls`, `pipelines`: random calls on them, which run alone, in transactions or in pipelines.
- `model_check`: the check of every result against the model.
- `scans`: listing, counting and deleting the keys that have a prefix, with the production client's code.
- `followers`: producers and followers of streams, and the check of every delivery.
- `chosen_ids`: the same for a stream whose ids the producer chooses.
- `waiters`: every way to wait, and the check that each waiter is woken promptly.
- `crowds`: many callers of one client on the same keys, which take turns and form commit groups.
- `commit_groups`: records the members of each commit group.
- `stopped_jobs`: workers that are always stopped, and the check that their job becomes a dead letter.
- `namespace`: puts all these clients into one namespace.
- `committers`: what the production coordinator needs of a simulated client.
- `interpreter`: runs the production client's procedures on a simulated client.
- `interruptions`: raises exceptions at any point of those procedures.
- `history`: what each attempt has read and written, and the checks of what clients saw.
- `timeline`: the order in which writes took effect, and the check of each attempt against it.
- `derived_state`: a store's indexes, locks and size equal what its tables imply, and no garbage is left.

The workload uses only bytes and tuple keys, so it shares shards but no keys with the standard workload.

Exceptions and cancellations interrupt the client's code wherever Python can run a signal handler, and clients send
ABORT at random moments. These checks judge the results, until the first reset of a shard:

- Lists of appends, as the clients saw them, must be strictly serializable.
- Every transaction must have read the state of one moment, including its ranges, expiries and evictions.
- A scan must return each key once that has existed throughout, and no key or value that did not exist meanwhile.
- Each key with the prefix of a flush must have been missing at some moment during it.
- Every call on a collection or queue must agree with the model. These keys are often empty.

After healing, no record or intent may remain, unless it depends on a shard that is lost or cannot be written.
"""
