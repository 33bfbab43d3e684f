"""The functions of the commands, by the groups of Redis. Importing a module adds its commands to the table.

strings, keys, scans           strings; keys of any kind and their expiry; the commands that visit all keys or elements
bitmaps                        the bits of strings; `string_plans` has what it shares with `strings`
subsequences                   LCS
hashes, sets, sorted_sets/     those collections; `members` has what they share
names                          the search for a field, member or item by its text
lists, streams/                those collections
hyperloglogs, sorting          PFADD, PFCOUNT and PFMERGE; SORT
pops, blocking/                the pops of lists and sorted sets, and those that wait for an item
copies                         the writing of a whole collection, for COPY, RENAME and the STORE commands
splitting                      the commands on collections that are too large for one transaction
pubsub                         PUBLISH and subscriptions
transactions, scripts          MULTI, EXEC and WATCH; EVAL and SCRIPT
connections, server            the commands that describe or change the connection, and those that describe the server
memory                         MEMORY USAGE
introspection                  COMMAND
"""

from typing import Final

MODULES: Final = (
    "strings",
    "bitmaps",
    "subsequences",
    "keys",
    "hashes",
    "lists",
    "sets",
    "sorted_sets",
    "streams",
    "hyperloglogs",
    "sorting",
    "blocking",
    "scans",
    "pubsub",
    "transactions",
    "scripts",
    "connections",
    "server",
    "memory",
    "introspection",
)
