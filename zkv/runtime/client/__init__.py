"""Connections of clients and admin tools to a cluster.

Modules:
    discovery           finds the cluster and its secret when the caller names none
    isolation           the clusters that a test or a command under `zkv scratch` may reach
    shared_connections  the base class of connections, and their sharing within a process
    sync_connection     runs the client core for blocking callers in any number of threads
    async_connection    runs the client core in an asyncio event loop
    debug_log           logs retries and failovers
    deferred_stops      delays signals during a blocking call whose result must not be lost
    cleanups            lets asynchronous cleanups finish although their callers are cancelled
    admin_link          blocking requests to the manager, for launchers and admin commands
    admin_waits         polls the manager until a drain or a rebalance has finished, or the nodes for a census
    admin_tables        changes a table that all nodes keep, and waits for their confirmations
    admin_namespaces    lists the namespaces of a cluster, and changes their policies
    admin_users         reads and changes the users of a cluster
"""
