"""Publish and subscribe.

subscriptions       who is subscribed to what, and the delivery of messages
postponed_messages  publishes after a commit the messages that do not fit into its transaction
subscriber_counts   shares the numbers of subscribers with the other gateways
"""
