"""The lock classes under their public import path. They are defined in `zkv.client.recipes.locks`."""

from zkv.client.recipes.locks import AsyncLock, Lock, LockOperations

__all__ = ["AsyncLock", "Lock", "LockOperations"]
