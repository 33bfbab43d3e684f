"""The manager's durable state, and leader election among managers.

- `pages`: the encoding of the durable state for the state store.
- `given_settings`: which of the settings that a manager was given apply to an existing cluster.
- `timer_change`: how new timers reach the nodes without shortening the wait for a lease.
- `map_recovery`: when a restarted manager may be sure that it has the newest map.
- `unheard_holders`: the nodes that may have later writes if the state was lost or restored.
- `map_adoption`: what the manager does when a node has a different map.
- `diverged_nodes`: the nodes that keep data which the manager's map does not account for.
- `election`: leader election by compare-and-swap on the state store.
- `leadership`: runs a `Manager` while this process leads, and redirects peers while it does not.
"""
