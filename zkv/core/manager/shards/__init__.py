"""The manager's decisions about the replicas of each shard."""
