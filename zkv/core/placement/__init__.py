"""Pure functions that compute which nodes should hold each shard.

- `initial`: the placement of a new cluster, and each node's share by weight, zone and host.
- `rearrange`: a balanced placement that moves as few existing copies as possible.
- `copies`: the working state of `rearrange`.
- `layout`: the parser of the operator's placement file.
"""
