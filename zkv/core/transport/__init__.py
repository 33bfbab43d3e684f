"""Flow control for frames.

fragments         sends large frames in fragments, so that they do not delay small ones
fragment_window   the congestion window and the fragment size of each link
reassembly        joins received fragments, within a memory limit
slow_readers      detects connections that do not read their large replies
direct            the rules of the direct connection, which bypasses ZeroMQ for small frames
retry_policy      backoff and the retry budget of clients
rtt               round-trip time estimates, for timeouts
token_bucket      rate limits for each peer
"""
