"""What becomes of commands while the cluster is unavailable.

holder       holds the commands of one connection, and drops them when its client has left
holds        the mode of holding, and the state that all connections share
task_queues  recognizes the commands of task queues, which are held by default
resends      recognizes a held write that its client has given up and sends again
log          logs that commands fail because they are not held
"""
