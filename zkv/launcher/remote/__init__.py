"""Clusters on other machines, started through ssh or Slurm."""
