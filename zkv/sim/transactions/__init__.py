"""A workload of transactions that any run can add, and its checks. `zkv.sim.variants.transaction_run` adds it.

- `workload`: starts the clients, kills and pauses them, and checks the cluster after healing.
- `functions`: what the clients do, in transactions and with plain operations on the same keys.
- `collection_actions`: what they do with collections, and the check that no item is lost or doubled.
- `interpreter`: runs the production client's procedures on a simulated client.
- `history`: what each attempt has read and written, and the checks of what clients saw.
- `timeline`: the order in which writes took effect, and the check of each attempt against it.
- `derived_state`: a store's indexes, locks and size equal what its tables imply, and no garbage is left.

The workload uses only bytes and tuple keys, so it shares shards but no keys with the standard workload.
"""
