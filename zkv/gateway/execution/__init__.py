"""What commands do, and how that is executed in the cluster.

plans          what a command does, independent of whether it runs alone, in a batch or in a transaction
database       executes plans
intake         spreads the input of a burst over several iterations of the event loop
admission      lets the transactions of a burst wait, so that only a few run at a time
get_runs       executes a pipeline of GETs without plans
expiry         converts the times of expiry
budget         the limit on what a command reads and returns
lock_attempts  spreads out the attempts of many clients to take one lock
pacing         the time and the turns of large commands, and of pipelines of them
watch_retries  lets the retries of EXECs that fail on the same watched keys take turns
cursors        the cursors of HSCAN, SSCAN and ZSCAN
dollars        keeps XREAD with the id "$" from missing an entry
"""
