"""The formats of values and patterns.

data         converts between the bytes of Redis and the values of zkv
patterns     glob patterns
bitfields    the operations of BITFIELD on a string
hyperloglog  the format of a HyperLogLog, and its estimate
"""
