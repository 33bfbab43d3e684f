"""Looks at a running cluster from outside, for `zkv-web` and `zkv-admin`. None of this needs the extra `web`.

observer    follows the manager and the nodes, and remembers the last minutes
rates       operations a second and percentiles, from two reports of a node
stories     the state and the events in plain words
canary      a small load that notices each lost write, and each pause
"""
