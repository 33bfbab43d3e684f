"""The consumer groups of a chaos test: three groups with four workers each handle the entries of one stream.

- `crew`: runs the processes of the workers, and checks the state that they leave.
- `worker`: the producer and the workers, which handle each entry in a transaction.
- `check`: checks that exactly one transaction has committed for each entry and each group.
"""
