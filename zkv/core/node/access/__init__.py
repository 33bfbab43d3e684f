"""Decide what each client of a node may do (SAFETY 56, 57).

`guard` is the one place that admits or refuses requests. It takes what an operation needs from `needs`, and what a user
has from `rights`. `node_users` keeps the node's table of users, and `refusals` counts the refused requests.
"""
