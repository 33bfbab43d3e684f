"""Formatting of values and cluster status, shared by the commands, notebooks and the web page."""
