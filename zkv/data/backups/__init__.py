"""Automatic backups: verified dumps and increments in a directory, of which the old ones are removed.

file_names  the names of the files (pure)
retention   which backups are protected, and which may be removed (pure)
history     what a directory has of one schedule (pure)
directory   adds a backup to a directory, and lists and removes backups
points      lists the restore points of a directory, and writes one as an ordinary dump
listing     describes restore points
verifying   verifies their chains
open_chain  decides between an increment and a full dump
source      writes the contents of a backup from a running cluster
naming      keeps the name of a schedule that moves to another host
process     makes backups when they are due, and reports to the manager
"""
