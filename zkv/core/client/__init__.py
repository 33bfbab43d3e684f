"""The client's core: it batches operations, sends and retries them, and determines their outcome.

client              `ClientCore`: accepts calls, and runs the step
open_calls          the unfinished calls and their deadlines
intake              checks the frames that arrive, and follows the shard map
replies             completes or retries the operations of a reply
state               the state that the parts share
calls               calls of the API, and their batches
results             the result or failure of an operation, and the limit on the size of results
attempts            the requests that carry a batch
batches             queues small operations and splits large calls, to form batches
routing             assigns operations to nodes and batches, and releases the results of finished batches
replica_selection   chooses the replica for a read, and budgets hedged reads
sending             sends attempts, within a window for each node
direct              decides which attempts take the direct connection, and repeats them on the DEALER
timeouts            hedges slow reads, and gives up on the attempts that will get no reply
recent_delay        remembers slow replies, for which the client extends its own timeouts
retries             queues unfinished operations again, after a backoff and within a budget
links               the state of the link to one node
pause_detector      notices that the clock of a node has stopped
fast_path           sends a single operation when nothing else is in flight
fast_batches        does the same for a call with a few operations
gathering           runs the single operations of many coroutines as one call
waits/              the waits that share one long poll to each node
read_cache          the results of cached reads, and their leases
liveness            pings the manager and silent nodes, and announces flushes to the manager
pending_peers       tracks the peers that owe a reply, and the probes of their ports
unanswered          fails operations that will get no result
failure_outcome     describes such a failure, and decides whether its outcome is unknown
"""
