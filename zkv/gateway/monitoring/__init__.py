"""What the gateway counts and reports.

usage       asks the nodes for their memory and keys
statistics  the counters of INFO for the whole gateway
traffic     those for each account
reporter    tells the manager that the gateway is running
"""
