"""Distribution of the shard map from the leading manager to nodes and clients.

follower           requests, validates and forwards newer maps
delta_cache        keeps recent map deltas for peers that are a few versions behind
relay_tree         relays maps through a tree of nodes in a large cluster
leader_discovery   finds the leader among several managers
"""
