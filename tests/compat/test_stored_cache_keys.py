"""Cached functions find the results that the releases have stored for arguments with attributes."""

import os
import subprocess
import sys

import pytest

from tests.compat.releases import ROOT

pytestmark = pytest.mark.every_commit

PROGRAM = """
import dataclasses, pathlib, pydantic
from zkv.client.caching.cache_keys import digest_of_value

@dataclasses.dataclass
class Item:
    n: int

class Model(pydantic.BaseModel, extra="allow"):
    n: int

values = [Item(1), Item(2), Model(n=3)]
for value in values:
    vars(value).update(token="sesame", homes=[pathlib.Path("a")])
values[1].other, values[1].pages = values[0], range(3)
print(repr(digest_of_value(values)))
"""
STORED_DIGEST = "a61a7d41e4b761008ff5d2f168923779"
"""What releases 0.5 to 0.8 compute."""


def test_digest_of_objects_with_attributes_is_the_stored_one():
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment, text=True, timeout=60)
    assert printed.strip() == repr(STORED_DIGEST)
