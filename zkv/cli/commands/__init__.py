"""The subcommands, by program and subject.

zkv admin:
    status           status, ready, slow, map, events, advise
    top              top
    nodes            drain, prepare-stop, join, forget, declare-dead, drill
    drill            the fault injection and measurement behind `drill`
    shards           rebalance, adopt-shards, reset-shards
    settings         set
    dump             dump
    load             load
    load_selection   which keys it writes
    load_steps       its checks and its writes
    load_report      its output
    backup           backup
    restore          restore
    restore_source   which point it restores
    restore_steps    its checks and its writes
    restore_report   what it shows before it asks
    points           points
    reshard          reshard dump, load
    secret           secret new, client, text, add, switch, retire
    users            user add, list, show, grant, revoke, export, remove; secret shared
    namespaces       namespace list, set
    datadir          verify, recover
    verify_backups   its check of increments and directories of backups

zkv client:
    client/          the commands for keys

zkv launch:
    start            start
    start_options    its options and help texts
    start_places     the run directory, the data and the machines that it uses
    start_report     what `start` prints when the cluster is ready
    remote_options   the options of `start` for ssh and Slurm
    upgrade          upgrade
    env              env

zkv scratch:
    scratch_shell    its environment and its shell
    scratch_jobs     ends the background jobs of that shell
"""
