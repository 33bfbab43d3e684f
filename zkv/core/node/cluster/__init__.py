"""A node's contact with the manager.

- `peer_silence`: which peers have stopped replying or sending.
- `announcer`: the reports of this node's release and state, which also ask for cluster time.
- `manager_link`: joining the cluster, heartbeats and idle mode. It sends the reports of the two modules above.
- `working_notices`: what takes the place of heartbeats during a long step.
- `map_sync`: fetches newer shard maps.
- `introductions`: hands out the map and the settings to processes that have no manager.
"""
