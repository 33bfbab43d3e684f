"""ZeroMQ sockets, authentication and name resolution."""
