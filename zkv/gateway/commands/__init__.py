"""The functions of the commands, by the groups of Redis. Importing a module adds its commands to the table."""

from typing import Final

MODULES: Final = (
    "strings",
    "keys",
    "hashes",
    "lists",
    "sets",
    "sorted_sets",
    "streams",
    "blocking",
    "scans",
    "pubsub",
    "transactions",
    "scripts",
    "connections",
    "server",
    "introspection",
)
