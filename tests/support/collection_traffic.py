"""Count the items that the clients of this process exchange with collections."""

from contextlib import contextmanager
from dataclasses import dataclass
from unittest import mock

from zkv.client.collections.base import CollectionOperations


@dataclass
class Traffic:
    items: int = 0
    """The scalars in the arguments and results of calls."""


def _scalars_in(value):
    return sum(map(_scalars_in, value)) if isinstance(value, list | tuple) else 1


@contextmanager
def counted_items():
    """Yield the `Traffic` of the block. It omits a client's calls that have a plan of one step, such as `length`."""
    traffic, call = Traffic(), CollectionOperations._call

    def counted(collection, verb, *arguments, **options):
        result = yield from call(collection, verb, *arguments, **options)
        traffic.items += _scalars_in([arguments, result])
        return result

    with mock.patch.object(CollectionOperations, "_call", counted):
        yield traffic
