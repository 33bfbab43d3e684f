"""The shared waits of a client: one long poll to each node, whatever it waits for (SAFETY 55).

- `waits`: turns the calls that wait into interests, and finishes them.
- `subscription`: the interests at one node, and the polls that carry them.
- `results`: what a call gets, and the recent results that followers of one stream share.
- `token_columns`: the arrays of tokens that watches share.
"""
