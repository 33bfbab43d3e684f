"""Stores and checks the values that release 0.5 added: inline hashes and sets, and pydantic models."""

from collections import deque
from fractions import Fraction
from ipaddress import IPv4Address
from pathlib import PurePosixPath
from typing import Generic, TypeVar

from pydantic import BaseModel, ConfigDict, Field, HttpUrl, PrivateAttr, SecretStr

from tests.compat.contents import LONG_S

T = TypeVar("T")


# The fixtures name these classes and their module, so they must not be renamed or moved.
class Webhook(BaseModel):
    model_config = ConfigDict(extra="allow")
    url: HttpUrl
    token: SecretStr = Field(alias="apiToken")
    address: IPv4Address
    file: PurePosixPath
    share: Fraction
    statuses: deque[int]
    tries: int = 3
    _calls: int = PrivateAttr(0)


class Page(BaseModel, Generic[T]):
    items: list[T]


HOOK = Webhook(
    url="https://example.com/paid",
    apiToken="sesame",
    address="192.0.2.1",
    file="/srv/hooks",
    share=Fraction(1, 3),
    statuses=[200, 503],
    comment="an extra field",
)
HOOK._calls = 7
MODELS = {"model": HOOK, "generic model": Page[Webhook](items=[HOOK])}
HASHES = {
    "inline hash": {"text": "é", "bytes": b"\xff", "count": 5, "negative": -1, "float": 1.0, "none": None},
    "inline hash with a model": {"page": Page[int](items=[1])},
    "inline hash that expires": {"field": 1},
    "hash with a long value": {"short": 1, "long": "x" * 256},
    "hash with many fields": {str(number): number for number in range(65)},
}
SETS = {"inline set": ["a", b"a", 1], "inline set that is full": range(64), "set with many members": range(65)}
"""The collections whose names do not begin with "inline" have outgrown that form."""


def store(kv):
    """Store everything. Each collection starts inline, and grows by one member at a time."""
    kv.mput(MODELS)
    for name, fields in HASHES.items():
        kv.hash(name)["deleted"] = 1
        for field, value in fields.items():
            kv.hash(name)[field] = value
        kv.hash(name).delete("deleted")
    kv.touch("inline hash that expires", LONG_S)
    for name, members in SETS.items():
        for member in members:
            kv.set(name).add(member)


def check(kv):
    """Check what `store` has stored, and that the collections can be changed."""
    assert set(kv.keys()) == {*MODELS, *HASHES, *SETS}
    assert kv.mget(list(MODELS)) == list(MODELS.values())  # this includes extra fields and private attributes
    assert kv.get("model").model_fields_set == HOOK.model_fields_set
    assert type(kv.get("generic model")) is Page[Webhook]
    assert 0 < kv.ttl("inline hash that expires") <= LONG_S
    for name, fields in HASHES.items():
        kv.hash(name)["added"] = 1
        assert repr(sorted(kv.hash(name).items())) == repr(sorted((fields | {"added": 1}).items()))
    assert kv.hash("inline hash").incr("count") == 6
    for name, members in SETS.items():
        kv.set(name).add("added")
        assert sorted(map(repr, kv.set(name))) == sorted(map(repr, [*members, "added"]))
