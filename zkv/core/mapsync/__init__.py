"""Distribution of the shard map from the leading manager to nodes and clients."""
