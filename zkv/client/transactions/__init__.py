"""The client's part in transactions (SAFETY 42 to 48). `zkv.core.node.transactions` is the nodes' part.

    interface     `Transaction` and `AsyncTransaction`, which the function of `transact` receives
    collection_writes
                  the results of calls on a collection that the attempt has changed
    footprint     what one attempt has read and wants to write, and its division into steps
    coordinator   runs attempts until one commits, and takes locks first after several conflicts
    commit        the steps of one attempt: two-phase commit with the home's record as the commit point

All four do no I/O. They are procedures (`zkv.client.plans`), which both clients and the simulator run.
"""
