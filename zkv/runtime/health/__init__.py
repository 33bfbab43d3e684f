"""Health checks for containers: a process reports its health into a file, and a small script reads that file.

Only the event loop of a process can renew its report, so a process that hangs or is stopped becomes unhealthy by its
silence. A check needs no port, no secret and no work of the process.

    report   the side of the process
    check    the script
"""
