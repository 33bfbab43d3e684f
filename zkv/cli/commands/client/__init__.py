"""The subcommands of `zkv-client`.

keys       operations on named keys: put, get, delete and others
scans      operations on a prefix: keys, scan, count, flush, watch
lock       runs the command of `lock` and renews its lock
transfer   export, import
"""
