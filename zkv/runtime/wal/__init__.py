"""The write-ahead log (WAL) of a node, and its data directory.

The core encodes the changes of each step as WAL records. The node's event loop (`zkv.runtime.node.server`) passes them
to `maintenance.Maintenance.append_step`, and another thread writes them. With durability "disk", that thread also syncs
them; otherwise a background thread of the writer syncs once a second.

    writer            appends to the WAL, syncs it, and rolls and retires segments
    write_queue       runs the calls of the writer beside the event loop
    segments          the on-disk format, and reading a WAL for replay
    directory         names and checks the files of a running node
    directory_lock    claims the directory for one node
    previous_run      what earlier runs have left in the directory
    needed_segments   the active and the finished segments, and their descriptors
    zero_tail         the zeros that make the syncs of the active segment cheaper
    retired_segments  the segments that wait for their deletion
    extent_file       records how much of the WAL is on disk
    sync_thread       the background thread of the writer
    space             the reserves for a disk without free space
    compaction        reclaims the space of overwritten and deleted entries
    final_rewrite     drops the history from a small WAL when the node stops
    maintenance       schedules compaction, pauses the WAL on a full disk, and stops the node after an error
    overflow_reader   reads spilled values back from the WAL
    node_options      the node's options, which are recorded next to the WAL
    node_directory    offline inspection and repair of one data directory
    verify            offline check that a set of data directories covers every shard
"""
