"""Mutations: deliberate bugs that show whether the simulator and the scenarios detect violations.

- `catalog`: the registry, and mutations that break the safety rules and other guarantees.
- `transaction_catalog`, `collection_catalog`: mutations that break the safety rules of transactions and collections.
- `wait_catalog`, `user_catalog`: mutations that break the safety rules of shared waits and of users.
- `group_catalog`: mutations that break the safety rules of consumer groups.
- `group_commit_catalog`: mutations that break the safety rule of group commit.
- `host_catalog`: mutations of the gateway, and of the locks and mirrors of `AsyncClient`.
- `dump_catalog`: mutations that let a dump show a state that the cluster has never had.
- `load_catalog`: mutations with which a load leaves a key missing or incomplete.
- `cache_catalog`: mutations that break the safety rules of cached reads.
- `namespace_catalog`: mutations that break the safety rules of namespaces in braces, and of quotas.
- `missing_key_catalog`: mutations that overlook a write to a key that is missing before and after it.
- `timer_catalog`: mutations that make a change of the timers unsafe.
- `restore_catalog`: mutations that break the recovery from a lost or restored manager or node.
- `version_catalog`: mutations that break the invariant of the cluster version.
- `stop_catalog`: mutations that break the safety rule of planned stops.
- `switch_catalog`: mutations that break the change of the number of shards.
- `full_disk_catalog`: mutations that break the safety rules of full and failed disks.
- `blind_catalog`: mutations that were written without knowledge of the checks. Their names begin with `unseen-`.
- `result_catalog`: more of those, in the results of collections, queues, ranges and transactions.
- `work_catalog`: mutations that make the work of a step unbounded.
- `health_catalog`: mutations that make the status hide a stall, or report one that has ended.
- `access_catalog`: mutations that let a user reach more than its namespaces.
- `patch`: reversible changes to classes, modules and tables, with which mutations are applied.
- `search`: the search for seeds that detect a mutation, or that cover rare situations.
"""
