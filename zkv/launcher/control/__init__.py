"""Requests to a running launcher, and the launcher's requests to the manager.

channel        the control socket: server and client
handlers       validates and executes the requests that arrive on it
manager_link   sends the launcher's requests to the manager from a thread
"""
