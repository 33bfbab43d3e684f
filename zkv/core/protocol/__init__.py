"""The wire protocol, as specified in docs/PROTOCOL.md.

wire        the frame header, message kinds, statuses, and packed columns
messages    a typed record for each message
codegen     generation of the encoder and the validating decoder of a record
addresses   how a core names the source or destination of a frame
access      which role may send which message, and counts of rejected frames
"""
