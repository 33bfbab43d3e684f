"""How the client waits.

interests     the one way to wait for items, changes and events
tokens        the tokens of a watch
joint_starts  one request for the tokens of the asyncio watches that start together
polls         the polls that advance them; `zkv.client.watch` delivers the events
pinned        what keeps a watch alive while its program does not poll
key_watch     the watch of a set of keys
missing_key   the wait for a write to a key that does not exist
first         `wait_any` and `wait_for_change`
"""
