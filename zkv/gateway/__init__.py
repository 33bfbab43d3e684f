"""A server that speaks the protocol of Redis, and keeps its data in a cluster.

It uses only the public client and `zkv.client.for_gateway`.

server         listens, and owns the connections
listener       accepts connections in batches
connection     one client's socket, with the limits on its input and output
tls            encrypts and decrypts the bytes of one connection
certificates   loads the certificate, and loads it again after a renewal
refusals       logs the connections that are refused
capacity       the limits on all connections together
budget         the limit on the replies that are built at once
pacing         the time and the turns of large commands
resp/          parses requests and encodes replies
session        one client's state, and the order in which its commands are executed
outages/       lets commands wait for the end of an outage, and drops those whose clients have left
watch_retries  lets the retries of EXECs that fail on the same watched keys take turns
accounts       the clients of the cluster, by credential and database
table          the table of commands
commands/      their functions, each of which turns arguments into a plan
lua/           runs scripts in child processes
plans          what a command does, independent of whether it runs alone, in a batch or in a transaction
database       executes plans
subscriptions  who is subscribed to what, and the delivery of messages
postponed_messages  publishes after a commit the messages that do not fit into its transaction
usage          asks the nodes for their memory and keys
statistics     the counters of INFO for the whole gateway
traffic        those for each account
subscriber_counts  shares the numbers of subscribers with the other gateways
cursors        the cursors of HSCAN, SSCAN and ZSCAN
dollars        keeps XREAD with the id "$" from missing an entry
reporter       tells the manager that the gateway is running
patterns       glob patterns
data           converts between the bytes of Redis and the values of zkv
bitfields      the operations of BITFIELD on a string
hyperloglog    the format of a HyperLogLog, and its estimate
expiry         converts the times of expiry
failures       converts the errors of zkv
limits         all limits
"""
