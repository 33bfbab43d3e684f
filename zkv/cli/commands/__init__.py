"""The subcommands, by program and subject.

zkv-admin:
    status           status, ready, slow, map, events, advise
    nodes            drain, prepare-stop, join, declare-dead, drill
    drill            the fault injection and measurement behind `drill`
    shards           rebalance, reset-shards
    dump             dump, load
    secret           secret new, client, add, switch, retire
    datadir          verify, recover

zkv-client:
    keys             operations on named keys: put, get, delete and others
    scans            operations on a prefix: keys, scan, count, flush, watch
    lock             runs the command of `lock` and renews its lock

zkv-launch:
    start            start
    remote_options   the options of `start` for ssh and Slurm
    upgrade          upgrade

zkv-bench:
    chaos            campaign
"""
