"""Reads the records of an import from Redis, and writes those of an export to it.

server  connects to Redis, and finds out what the user may do there
groups  reads the consumer groups of a stream
reader  reads the keys of a server or a cluster

commands  converts a key into the commands that create it, or says why Redis cannot hold it
target    the server that an export writes to
left_out  finds the keys that an import leaves out, which an export must not delete
plan      the commands of an export, compared with the keys that Redis has
writer    carries out the plan

cutover  the keys that record that programs have moved from Redis to a namespace, or back
"""
