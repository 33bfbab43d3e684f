"""The hosts: they run the cores with pyzmq sockets, a real clock and files."""
