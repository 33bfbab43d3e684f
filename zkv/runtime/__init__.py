"""The production runtime: it runs the state machines of `zkv.core` with ZeroMQ sockets, a real clock and files.

The cores make all protocol decisions, and this package does their I/O. `tests.simulator` is its counterpart in virtual
time.

    node/           the storage node process: its event loop and its memory management
    wal/            the node's write-ahead log; `wal.writer` appends to it and syncs it
    manager/        the manager process, and the stores that hold its state
    client/         connections of clients and admin tools
    transport/      sockets, authentication and name resolution, shared by all processes
    files/          atomic writes, file locks and format versions
    health/         the health that a process reports to its container's engine
    logs/           the levels and formats of logs
    library_keys    the keys of other libraries that may exceed quotas, or are never evicted
    clock           the monotonic clock for leases and deadlines
    timers          asyncio timers that fire even while a test has frozen the time
    randomness      random numbers that do not depend on the seed of the program
    signals         SIGTERM and SIGINT as a pollable event
    descriptors     file descriptor limits
    eventlet_poll   `select.poll` for programs that eventlet has patched
    workers         a bounded thread pool for blocking jobs
    system          Linux-specific calls and their portable fallbacks
    inspection      what psutil reports on memory, processes and interfaces
    own_address     chooses the address at which other machines reach a process
    interpreter     starts Python in a child process
    parent_process  the contract between a launcher and the processes that it starts
    partition_file  the file in which a launcher describes simulated network partitions
"""
