"""External monitoring of a running cluster, for `zkv web` and `zkv admin`. Only `web/` needs the extra `web`.

observer       polls the manager and the nodes, and keeps a few minutes of history
rates          throughput and latency percentiles from two reports of a node
summaries      a one-line summary of the cluster's state, and a timeline of its events
transactions   the totals of transactions, and the largest partitions
denials        the requests that were refused for the lack of a right, by user
top            the hottest and largest keys, and the share of each namespace and user
problems       the conditions that need an operator, and that the health does not show
standbys       polls the standby managers
unmanaged      what the nodes serve while no manager responds
queues         polls the work queues
job_text       describes queues and jobs
canary         a small write load that detects lost writes, duplicated writes and stalls
fault_guards   safety checks before a fault is injected on purpose
web/           the live page and the metrics of `zkv web`
"""
