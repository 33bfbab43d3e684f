"""File utilities that nodes, managers and launchers share.

Modules:
    atomic          atomic and durable replacement of a file
    directories     durable creation of a private directory
    disk_thread     does the disk work of an event loop in another thread
    disk_watchdog   logs writes that hang or are slow
    lock            exclusive file locks
    ownership       keeps root from running a cluster on the files of another account
    local_managers  the records from which programs learn the secret of a local cluster
    reserve         disk space that is held in advance
    format_version  the version check for JSON files
    places          home directories, and the roots of volumes
    origin          detects that a directory is a copy of another one
"""
