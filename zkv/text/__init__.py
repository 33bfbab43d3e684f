"""Text formatting shared by the commands, notebooks and the web page.

render          values as text or JSON; tables, sizes and counts
cluster         the manager's replies: status, shard map, rebalances, advice and events
labels          the words of the manual for operations, rejections and events
next_steps      what to do about a cluster that is not healthy
unmanaged       the status of a cluster whose manager does not respond
backups         the state of automatic backups
dates           a cluster time that differs from the date
stale_copies    the copies from which lost shards can continue
stalls          the stalls in a status, and their remedies
top             the hottest and largest keys, and the share of each namespace
start_progress  what a cluster that is starting waits for
key_lines       keys as single lines that can be parsed back
tuple_keys      tuple keys as JSON, in both directions
notebook        HTML output for Jupyter notebooks
opaque_values   display of values whose classes or codecs are not available
"""
