"""The subcommands of `zkv client`.

keys         operations on one key: put, get, delete and others
expiry       touch, persist, ttl
batches      mput, mget, mdelete
entries      reads and prints the keys of get and mget
flag_forms   --put and --get, which are other spellings of put and get
collections  hash, deque, set and sorted-set, as a table
streams      stream, as another table
items        runs a row of these tables
scans        operations on a prefix: keys, scan, count, watch
flush        deletes the keys with a prefix, and can save them first
lock         runs the command of `lock` and renews its lock
queue        queue list, counts, jobs, dead, show, revive, discard, put, cancel
queue_output prints queues, consumer groups and their jobs
transfer     export, import
import_steps stages the input of import, and loads it
follow_steps runs import --follow, and prints its progress
export_steps plans an export to Redis, and writes it
"""
