"""Connections of clients and admin tools to a cluster."""
