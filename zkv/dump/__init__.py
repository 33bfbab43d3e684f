"""Dumps the contents of a cluster to a file, and loads such a file into a cluster.

format/        the file format: reader and writer
snapshots      decides which pages a dump fetches, and writes them (pure)
barrier        fixes the moment that a dump shows (pure)
ephemeral      lists the ephemeral keys of a cluster (pure)
dumping        runs `barrier` and `snapshots` through a client
saving         dumps selected keys, and for a flush deletes those that have not changed since
selection      decides which keys a load writes, and into which namespace (pure)
times          gives the times in a dump the same meaning in every cluster (pure)
fencing        keeps fencing tokens increasing across a load
load_batches   verifies a dump and splits it into batches of puts (pure)
preview        finds out what a load would do to a running cluster
loading        sends those batches through a client
sorting        assembles the collections of a dump from their members
dumped_streams converts the members of a stream and its groups to the items of a copy
kept_claims    lets workers keep their jobs when the number of shards changes
rebuilding     turns copies of collections into calls
replacing      sends those calls, so that each collection replaces its key whole (pure)
sizes          estimates the room that keys take (pure)
room           checks that a load fits, and counts what the cluster has evicted
scratch        the temporary database of loads and imports
tally          counts a command's writes by outcome
atomic_file    an output file that appears only when it is complete
shared_disk    keeps such a file from taking the disk space that nodes need
resharding/    copies a whole cluster into one with another number of shards
backups/       automatic backups
"""
