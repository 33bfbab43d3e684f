"""What becomes of commands while the cluster is unavailable.

holder          holds the commands of one connection, and drops those that its client has left behind in an outage
holds           the modes of holding, and the reasons for it
resends         recognizes a held write that its client has given up and sends again
failed_watches  keeps a WATCH that fails after a restart from losing a job of arq
"""
