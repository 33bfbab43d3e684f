"""The command-line programs. Each module here is one entry point and defines `main`.

    main        zkv: leads to all the others
    admin       zkv-admin: inspect and administer a cluster
    bench       zkv-bench: measure throughput and latency, and run chaos tests
    client      zkv-client: read and write keys from a shell
    gateway     zkv-gateway: serve Redis clients
    launch      zkv-launch: start, control and stop the processes of a cluster
    manager     zkv-manager: run the manager
    node        zkv-node: run a storage node
    web         zkv-web: serve the web page and Prometheus metrics
    worker      zkv worker: call a function with each job of a queue
    commands/   the subcommands, by subject
    common/     options, error handling, output and progress displays

Every command is a new process, so start-up time matters. Expensive modules (ZeroMQ, rich, the client) are imported
inside the functions that use them, which keeps `--help` and usage errors fast.
"""
