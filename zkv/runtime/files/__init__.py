"""File utilities that nodes, managers and launchers share.

Modules:
    atomic          atomic and durable replacement of a file
    lock            exclusive file locks
    format_version  the version check for JSON files
    origin          detects that a directory is a copy of another one
"""
