"""Simulation runs that add dumps, disks, standby managers or rate limiters."""
