"""The sockets of the gateway.

listener      accepts connections in batches
connection    one client's socket, with the limits on its input and output
tls           encrypts and decrypts the bytes of one connection
certificates  loads the certificate, and loads it again after a renewal
refusals      logs the connections that are refused
capacity      the limits on all connections together
"""
