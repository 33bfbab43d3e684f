"""Cluster membership and failure detection.

- `roster`: the members, and whether each is up, down or dead.
- `departures`: the nodes that are no longer up, and which of them are missing.
- `absences`: which exits are shown as planned.
- `admission`: whether a node may join.
- `machines`: which nodes share a machine.
- `failure_detector`: when a silent node counts as down.
- `delays`: how much longer the timeouts are on a machine that has been slow.
- `probes`: connection attempts that can prove a silent node dead.
- `peer_reports`: nodes that other nodes cannot reach.
- `client_reports`: nodes that clients cannot reach.
- `unreachable`: both kinds of report, as shown to operators.
- `blocked_ports`: nodes that reach only some of the manager's ports.
- `flap_damping`: growing penalties for repeated failures.
- `foreign_nodes`: nodes whose map the manager does not know.
- `releases`: the members' releases, and the cluster version.
- `table_sync`: the agreement of a table with the members' copies of it.
- `user_sync`: the table of users.
- `disk_reports`: the disk problems that members report.
- `memory_reports`: the nodes that refuse writes, and their largest shards and keys.
"""
