"""ZeroMQ sockets, authentication and name resolution, shared by nodes, managers and clients.

Modules:
    sockets            creates, binds and connects sockets; all socket options are set here
    keepalive          closes the connections of peers whose machines have vanished
    poller             a faster replacement for `zmq.Poller`
    links              a process's outgoing connections, by peer address
    direct_links       its direct connections, which bypass ZeroMQ for small frames
    zmtp               the framing of a direct connection
    tls                the encryption of a direct connection
    auth               its listening sockets, and the authentication of incoming connections
    identities         the user or role of each incoming connection
    receive            reads and validates frames from the listening sockets
    connection_limits  closes incoming connections that use too many descriptors or too much memory
    handshake_deadlines  closes those whose handshakes take too long
    secret             a secret as a file or as text, and the CURVE keys derived from it
    diagnose           finds out why an endpoint does not reply
    resolver           non-blocking DNS lookups with a cache
    address_selection  chooses among the addresses of a host name
    addresses          this machine's own addresses and network stack
"""
