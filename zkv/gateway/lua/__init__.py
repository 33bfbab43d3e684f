"""Lua 5.1 for scripts. It runs in child processes, because only killing a process stops a slow string pattern.

store         the sources of scripts, in the cluster and in a cache
pool          starts, lends and kills the children
quick_runs    lets a script continue without the results that it ignores
values        converts between replies and the values of Lua
child         the program of a child, which imports nothing of zkv
sandbox.lua   what a script can see, and the library `redis`
bytecode.lua  finds the calls whose results a script ignores
*.lua         the other libraries that Redis adds to Lua

A child runs one script at a time. The messages in both directions are MessagePack, preceded by their length.
"""
