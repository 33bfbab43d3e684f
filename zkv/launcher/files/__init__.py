"""The launcher's run directory and data directory.

rundir          the run directory: lock, `cluster.json`, logs
datadir         the data directory and `plan.json`, from which the next start resumes
last_start      the data directory that a start without --data-dir resumes
spec_builder    builds the spec of a start from its options and the data directory
resume          which options the next start inherits
backup_schedule the same for the options of automatic backups
repeated_options keeps unchanged options from undoing `zkv admin set`
security        decides whether a cluster has a secret
privacy         closes an existing directory to other accounts
data_check      refuses a start that could serve none of the stored data
links           finds the links that lead from a copy to data that was not copied
size_check      refuses a start with fewer nodes or more replicas if the data would not fit
rollback        undoes the changes of a start that has failed
switch          replaces the cluster by one with another number of shards
ineffective     finds options that have no effect together with the others
spec_recovery   rebuilds a lost `plan.json` from the other files
disk_writer     writes durable files in a thread
dir_lock        the lock on either directory
logfile         `launcher.log`
log_follower    reads the new lines of a log that may be rotated
start_logs      finds the nodes that report that they lack their data
"""
