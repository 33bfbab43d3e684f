"""The policies of namespaces, and the division of each quota among the primaries (SAFETY 60).

- `policy_sync`: the table of policies, and its agreement with the members' copies.
- `division`: the part of a quota that each primary should have.
- `allocator`: collects the primaries' reports, and sends them their allowances.
"""
