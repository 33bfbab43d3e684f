"""Requests to a running launcher, and its requests to the manager."""
