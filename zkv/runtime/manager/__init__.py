"""The manager process.

Modules:
    server               the event loop that runs the manager core
    state_ownership      exclusive access to the stored state, by file lock or by election
    state_writer         writes a single manager's state, in a thread if nothing waits for it
    stores/              the state stores: SQLite, etcd, or the launcher's store
    conversion           runs the conversion of old data in a child process
    event_levels         the log level of each event
    probes               TCP probes that prove that a node has exited
    placement_file       watches the file with an operator's fixed placement
    disk_full_responder  explains the outage to clients while the manager cannot write its state
"""
