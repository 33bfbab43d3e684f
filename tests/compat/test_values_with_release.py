"""Release 0.5 reads objects that are stored with attributes, and derives the same cache keys from them."""

import os
import subprocess
import sys

import pytest

from tests.compat.releases import ROOT, is_available, source_of

OLD = "67b0c9e3"
pytestmark = [pytest.mark.process, pytest.mark.skipif(not is_available(OLD), reason="needs git history and click 8.4")]

PROGRAM = """
import dataclasses, pathlib, pydantic
from msgpack import ExtType
from zkv.client.recipes.cache_keys import digest_of_value
from zkv.codecs import PickleCodec
from zkv.text.opaque_values import DISPLAY_ENCODING
from zkv.values import TYPED, Typed

@dataclasses.dataclass
class Item:
    n: int

class Model(pydantic.BaseModel, extra="allow"):
    n: int

values = [Item(1), Item(2), Model(n=3)]
for value in values:
    vars(value).update(token="sesame", homes=[pathlib.Path("a")])
values[1].other, values[1].pages = values[0], range(3)
"""


def printed(source, expression):
    command = [sys.executable, "-c", f"{PROGRAM}print({expression})"]
    environment = os.environ | {"PYTHONPATH": str(source)}
    return subprocess.check_output(command, cwd=source, env=environment, text=True, timeout=60).strip()


def test_release_reads_and_shows_only_the_fields():
    stored = printed(ROOT, "[TYPED.encode(values), Typed(PickleCodec()).encode(values[1])]")
    read = printed(source_of(OLD), f"*(encoding.decode_column({stored}) for encoding in (TYPED, DISPLAY_ENCODING))")
    assert read == " ".join(["[[Item(n=1), Item(n=2), Model(n=3)], Item(n=2)]"] * 2)


def test_cache_keys_are_those_of_the_release():
    assert printed(ROOT, "digest_of_value(values)") == printed(source_of(OLD), "digest_of_value(values)")
