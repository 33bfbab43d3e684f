"""Reads the records of an import from Redis, and writes those of an export to it.

server  connects to Redis, and finds out what the user may do there
groups  reads the consumer groups of a stream
reader  reads the keys of a server or a cluster

commands  converts a key into the commands that create it, or says why Redis cannot hold it
target    the server that an export writes to
plan      the commands of an export, compared with the keys that Redis has
writer    carries out the plan
"""
