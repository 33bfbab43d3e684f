"""The wire protocol: frame headers, message types, and which role may send each message."""
