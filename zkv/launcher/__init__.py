"""The launcher, which starts and supervises the processes of a cluster."""
