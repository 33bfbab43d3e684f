"""The storage node process. Its write-ahead log is in `zkv.runtime.wal`.

Modules:
    server            the event loop: receive frames, step the core, append to the WAL, send frames
    replay            replays the WAL at the start
    background_log    writes the log in another thread
    unused_settings   warns about cluster settings that have no effect on this node
    users_file        stores the table of users in the data directory
    bind_address      chooses the address to listen on and the one to advertise
    host_and_zone     detects the node's failure domains
    own_ports         chooses the ports to listen on
    direct_listener   accepts direct connections, which bypass ZeroMQ for small frames
    direct_handshakes authenticates them, if the node has a secret
    certificate       creates the key and certificate for that
    side_ports        connects to the manager's heartbeat and map ports, or does without them
    cpu_timer         interrupts a long step, so that the node can tell the manager that it is working
    link_diagnosis    probes peers to which the node has no connection
    partition_filter  drops frames to simulate network partitions
    stall_log         logs the node's stalls, and reports a disk that blocks its event loop
    load_meter        measures utilization and memory for the heartbeats
    resident_memory   keeps the resident memory close to the size of the data
    container_share   lowers the memory limit to what the cgroups allow
    allocator         returns free memory to the operating system
    cgroup            reads the memory limits of control groups
    gc_tuning         keeps the garbage collector from traversing the stored entries
"""
