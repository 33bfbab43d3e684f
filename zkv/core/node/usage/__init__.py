"""What uses a node: the hottest keys, the largest keys, and the share of each namespace, for `zkv admin top`.

- `traffic`: a random sample of the operations of the last ten seconds.
- `large_keys`: the largest values and collections, which the store notes when they are written.
- `census`: the keys and bytes of each namespace, from a sample of the tables. It runs only on request.
- `reporter`: the part `top` of a node's STATUS, and the limit on the work that polling can cause.
"""
