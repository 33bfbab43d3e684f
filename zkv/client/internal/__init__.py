"""Everything that the other packages of zkv use of the client beyond its public interface. This is not public.

They import no other part of the client (`tests/project/test_layering.py`), and use no private member of its objects
(ruff's SLF001). A name that one of these modules imports from the client may be taken from that module too.

Short commands import only the modules that they need, so a module imports only what belongs to its subject. A function
for an asyncio client returns that client's awaitable where it can, so that it adds no coroutine to a gateway's command.

clients       the codec, the secret and the timeouts of a client
serving       an asyncio client that serves many callers, and what it knows about an outage
cluster       the shards, the replicas and the memory of the cluster
plans         runs a plan, fetches the shard map, and turns replies into results and errors
keys          checks keys, and adds and strips their namespace
stored_keys   executes operations on keys and values in their stored form
expiries      reads and copies the time at which a key expires
scans         the pages of a scan, and counting and flushing all namespaces
transactions  watched keys, buffered writes and moves
collections   the verbs of collections that no public method calls
pops          a pop that can be undone
items         the stored form of a collection's items
streams       the stored form of a stream and its groups
queues        the stored form of a queue and its jobs, and operations on several queues
claims        the claim on a taken job, which one process may hold for another
listing       lists queues and consumer groups
inspection    shows and changes the jobs of one of them
waits         waits for items, and watches a set of keys
recipes       the keys of locks and cached functions, and what background threads need
"""
