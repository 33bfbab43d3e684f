"""Moves keys out of a cluster and into one: dumps, backups, loads, resharding, export and import.

tally         counts a command's writes by outcome
staging       holds keys in a temporary database
shared_disk   keeps an output file from taking the disk space that nodes need
atomic_file   an output file that appears only when it is complete
format/       the dump file: its reader and its writer
dumping/      writes the contents of a cluster at one moment as a dump
increments/   stores only what has changed since an earlier backup, and turns such a chain into a dump
loading/      writes the keys of a source into a cluster
dump_source/  a dump as the source of a load
importing/    records in a foreign format as the source of a load
csv/          reads records from tables
json/         reads and writes records as JSON
redis/        reads records from Redis, and writes them to it
following/    keeps the copy of a live Redis up to date
exporting     reads the records of an export from a snapshot
backups/      automatic backups
restoring/    makes the keys what they were at a restore point
resharding/   copies a whole cluster into one with another number of shards
"""
