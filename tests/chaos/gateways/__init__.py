"""The Redis clients of a chaos test, and the gateways through which they reach the cluster.

- `crew`: starts the gateways and their clients, and kills both.
- `access`: the users and the certificate, if the cluster has a secret.
- `member`: a client's process, which runs each workload through each gateway.
- `teller`: the workloads on strings, in database 0.
- `consumer`: the workloads on lists and sorted sets, in database 1.
- `caller`: their base class, which connects, and decides the outcome of a call.
- `connection`: sends commands to a gateway, and never repeats one.
- `check`: checks the records of the clients.
"""
