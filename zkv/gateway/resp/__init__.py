"""The protocol of Redis: `requests` parses its requests, and `replies` encodes replies in RESP2 and RESP3."""
