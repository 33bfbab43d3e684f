"""Torments real clusters under load, writes down what their clients see, and checks it: `zkv-bench campaign`.

`run` has the whole of it. `torment` causes the faults, `load`, `bulk`, `walks`, `watch` and `dump` are clients, each in
a process of its own (`processes`). `records` writes down what they see, `check` looks for broken promises in it,
`outages` for the time that clients waited, and `lines` writes it for other programs to read.
"""
