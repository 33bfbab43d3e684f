"""`LocalCluster` under its public import path. It is defined in `zkv.launcher.local_cluster`."""

from zkv.launcher.local_cluster import LocalCluster

__all__ = ["LocalCluster"]
