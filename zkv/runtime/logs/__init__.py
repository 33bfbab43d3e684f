"""The logs of servers and launchers, which are written through the standard `logging` module.

options   the level and the format; commands import it without loading `logging`
lines     formats a record as text or JSON, and reads the message of a line back
reopening follows the rotation of the log of a launcher's child
process   sends everything that a server reports to its stderr
"""
