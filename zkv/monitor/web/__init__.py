"""The live page and /metrics endpoint of `zkv web`. They display data from `zkv.monitor`, and need the extra `web`.

The page uses NiceGUI rather than Bokeh, which streams plots better, because most of it is text, forms and dialogs.

server       the web server and the observer thread
access       token authentication, and protection against other sites
page         the layout of the page, and its refresh timer
charts       nodes and events as HTML, and throughput and latency as a chart
dialogs      the confirmation that binds a change to what the visitor has seen
follower     repeats a read, so that what it shows stays current
namespaces   the visitor's choice of a namespace
keys         the key browser; key_listing finds keys, key_reading formats them, and key_editing changes them
top          the hottest and largest keys, and the namespaces; top_metrics exports them
queues       the work queues and consumer groups; jobs shows their jobs, and queue_metrics exports them
faults       the fault injection controls
metrics      the Prometheus collector; backup_metrics and quota_metrics have its parts on backups and quotas
widgets      UI elements that the sections share
"""
