"""A server that speaks the protocol of Redis, and keeps its data in a cluster.

It uses only the public client and `zkv.client.internal`.

server         listens, and owns the connections
network/       accepts connections, encrypts them, and bounds what they take
resp/          parses requests and encodes replies
session        one client's state, and the order in which its commands are executed
outages/       lets commands wait for the end of an outage, and drops those whose clients have left
accounts       the clients of the cluster, by credential and database
table          the table of commands
commands/      their functions, each of which turns arguments into a plan
lua/           runs scripts in child processes
execution/     plans, and how a database executes them
pubsub/        subscriptions, and the delivery of messages
monitoring/    the counters of INFO, and the reports to the manager
formats/       the formats of values and patterns
failures       converts the errors of zkv
limits         all limits
"""
