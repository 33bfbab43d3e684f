"""Holds `keeper`, by which launchers start their agent on other machines. The code is in `zkv.launcher.remote`."""
