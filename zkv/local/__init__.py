"""Clusters of processes on one machine: a launcher process starts a manager and storage nodes, and looks after them.

    supervisor   the launcher itself
    onemachine   its processes as children on this machine (on other machines: `zkv.remote`)
    plan         what it is to start, and the errors of launching
    rundir       the run directory: lock, cluster.json, logs
    dirlock      the lock of a run or data directory
    keeping      the data directory: plan.json, and what the next start continues
    rebuilding   the plan from other files, if plan.json is lost or release 0.1 has overwritten it
    datacheck    refuses a start that would serve none of its data
    resume       which options a start takes over from the last one
    disk         writes durable files in a thread; detects a full disk
    journal      launcher.log
    loop         the launcher's event loop: file descriptors, signals, timers
    processes    child processes that cannot outlive the launcher
    ports        the manager's port, which stays open while the manager is restarted
    backoff      how soon a process that ended is started again
    nodes        the storage nodes: added, put into zones, replaced
    autoscale    adds and drains nodes as the manager advises
    dashboard    zkv-web beside the cluster
    partitions   simulated network partitions between the nodes
    reports      requests of the launcher to the manager, in a thread of their own
    control      the Unix socket through which a running launcher gets requests
    requests     what the launcher does on each of them
    background   a launcher as a child process: `zkv-launch start --detach`, `LocalCluster`
    cluster      `LocalCluster`

`LocalCluster` is loaded when it is first used, so that commands which need only one of the modules start fast.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from zkv.local.cluster import LocalCluster

__all__ = ["LocalCluster"]


def __getattr__(name: str) -> Any:
    if name == "LocalCluster":
        from zkv.local.cluster import LocalCluster

        return LocalCluster
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
