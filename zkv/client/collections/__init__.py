"""Hashes, deques and sorted sets, whose items live on the nodes (`zkv.core.node.collections`).

factories                    the methods by which clients and transactions open a collection
base                         what all collections share
hashes, deques, sorted_sets  the operations of each kind, and its blocking and asyncio class
calls                        sends the calls of a client; a transaction has its own way
"""
