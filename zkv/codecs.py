"""Codecs: how a program stores values that zkv has no type for.

A client that is opened with a codec, `Client(codec=…)`, uses it for values that would be refused otherwise, also inside
lists and dicts. It is also offered values of subclasses of containers, dates, times, Decimal, complex and UUID, such as
an OrderedDict; if it raises an exception for one, the value is stored as its base type. All other values are stored as
always, and every client can read them. What a codec has encoded can be read only by clients with the same codec.

A codec cannot encrypt or compress everything: for that, open the client with `raw=True`, and put bytes that you have
encoded yourself.
"""

from __future__ import annotations

from typing import Any, Protocol


class Codec(Protocol):
    """Any object with these two methods. An exception in them becomes the cause of a `ZkvError`.

    For a pandas DataFrame, `value.to_parquet()` makes the bytes, and `pandas.read_parquet(io.BytesIO(data))` reads
    them.

    >>> from fractions import Fraction
    >>> class Fractions:
    ...     def encode(self, value):
    ...         if not isinstance(value, Fraction):
    ...             raise TypeError("it is no fraction")
    ...         return str(value).encode()
    ...     def decode(self, data):
    ...         return Fraction(data.decode())
    >>> with Client(cluster.manager, codec=Fractions()) as client:
    ...     put = client.put("parts", {"ada": Fraction(1, 3), "alan": 0.5})
    ...     client.get("parts")
    {'ada': Fraction(1, 3), 'alan': 0.5}
    """

    def encode(self, value: Any, /) -> bytes:
        """Return the bytes for a value that zkv has no type for. May raise anything if it cannot."""

    def decode(self, data: bytes, /) -> Any:
        """Return the value that `encode` was given."""


class PickleCodec:
    """Stores any object that can be pickled. **Only for clusters in which you trust every writer.**

    A pickle is a program: whoever can write to the cluster can run code in every process that reads it with this codec,
    and zkv does not tell writers apart. So no client uses it by default. Pickled values can only be read by Python,
    with the same modules installed.

    >>> from zkv.codecs import PickleCodec
    >>> with Client(cluster.manager, codec=PickleCodec()) as client:
    ...     put = client.put("range", {"pages": range(1, 10)})
    ...     client.get("range")
    {'pages': range(1, 10)}
    """

    def encode(self, value: Any, /) -> bytes:
        """The value as a pickle."""
        import pickle

        return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)

    def decode(self, data: bytes, /) -> Any:
        """Unpickle the value. This may run any code."""
        import pickle

        return pickle.loads(data)


__all__ = ["Codec", "PickleCodec"]
