"""Locks, queues, caches and other tools that are built on the operations of a client.

locks           `Lock` and `AsyncLock`: distributed locks with a time to live and fencing tokens
callers         tells apart the threads, tasks and jobs that share an object
lock_keeper     renews the locks that have no `ttl_s`
lock_lease      takes, renews and releases a lock in the cluster
lock_state      what one process knows about a lock object, and which of its callers may use it
lock_record     the key that stores a lock's owner
lock_line       the line in which processes wait for a lock
lock_stamp      a second key that records how long a lock has been unchanged
queues          `WorkQueue` and `AsyncWorkQueue`: work queues with at-least-once delivery
ephemeral       `Client.ephemeral`: a key that exists while its process is alive
caching         `Client.cached`: caches function results and prevents cache stampedes
cache_keys      derives a cache key from a function and its arguments
mirrors         `Mirror` and `AsyncMirror`: local read-only copies of the keys with a prefix
mapping         `Map`: the keys with a prefix as a mutable mapping
update          `Client.update`: atomic read-modify-write of one key
update_attempts the requests and retries of one update
waits           `Client.wait`: waits until keys exist
change_feed     a scan followed by a watch, which keeps mirrors up to date
raw_ops         plans that bypass the client's encoding, read mode and acknowledgement level
background      repeats a procedure in a background thread or task
late_threads    starts the thread of a job only if the job lasts
forks           detects that the process has forked
blocks          detects that a `with` block has ended although its `__exit__` did not run
"""
