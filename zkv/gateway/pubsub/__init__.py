"""Publish and subscribe.

subscriptions       who is subscribed to what, and the delivery of messages
pending_changes     makes a PUBLISH wait for the earlier changes of its channel's subscriptions
lookahead           finds these changes in the input of a connection
subscriber_counts   shares the numbers of subscribers with the other gateways
"""
