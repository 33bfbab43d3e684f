"""Run the examples in the docstrings of zkv's public classes, from which docs/reference/api.md is generated.

Each docstring starts with an empty cluster. In its examples, `kv` is a client and `cluster` is the `LocalCluster`.
asyncio and zkv's public names are already imported, and `...` matches anything. Docstrings are collected from the
concrete classes, because these have all methods. Every public name must have an example, except the methods of
`LocalCluster`, whose examples are in docs/guide/testing.md.
"""

from __future__ import annotations

import asyncio
import doctest
import signal
from collections.abc import Iterator
from typing import Any, Final

import pytest

import zkv
from tests.process.client.conftest import patient_client  # noqa: F401
from tests.process.support import STEADY
from zkv import AsyncClient, CallReport, Client, DeleteResult, Entry, Event, LocalCluster, Map, PutResult
from zkv.client.pipelines import AsyncPipeline, Pipeline
from zkv.client.plans import Handle
from zkv.client.recipes.locks import AsyncLock, Lock
from zkv.client.recipes.mirrors import Mirror
from zkv.client.recipes.queues import Job, WorkQueue
from zkv.client.recipes.queues.transactional import TransactionQueue
from zkv.client.watch import AsyncWatch, Watch
from zkv.codecs import Codec, PickleCodec

CLASSES: Final = (
    Client,
    AsyncClient,
    Pipeline,
    AsyncPipeline,
    Handle,
    Lock,
    AsyncLock,
    Watch,
    AsyncWatch,
    Map,
    WorkQueue,
    TransactionQueue,
    Job,
    Mirror,
    CallReport,
    PutResult,
    DeleteResult,
    Entry,
    Event,
    LocalCluster,
    Codec,
    PickleCodec,
)
LIMIT_S: Final = 60
"""The timeout for the examples of one docstring. Only a hang reaches it."""
NAMES: Final = {name: getattr(zkv, name) for name in zkv.__all__} | {"asyncio": asyncio}


def docstrings() -> dict[str, str]:
    """Return the docstring of each public class and method by name. A shared docstring appears once."""
    found: dict[str, str] = {}
    for cls in CLASSES:
        found[cls.__name__] = cls.__doc__ or ""
        for name in dir(cls):
            thing = getattr(cls, name)
            text = thing.__doc__ or ""
            home = getattr(thing.fget if isinstance(thing, property) else thing, "__module__", None) or ""
            ours = home.startswith("zkv.client.") or ">>> " in text
            if not name.startswith("_") and ours and text not in found.values():
                found[f"{cls.__name__}.{name}"] = text
    return found


def test_every_public_docstring_has_an_example() -> None:
    found = docstrings()
    assert len(found) > 40
    assert not [name for name, text in found.items() if ">>> " not in text]


@pytest.fixture
def hangs_are_errors() -> Iterator[None]:
    """Make SIGALRM raise TimeoutError in the running example."""

    def stop(*_: object) -> None:
        raise TimeoutError(f"this has not returned for {LIMIT_S} s")

    before = signal.signal(signal.SIGALRM, stop)
    yield
    signal.alarm(0)
    signal.signal(signal.SIGALRM, before)


@pytest.mark.process
@pytest.mark.usefixtures("hangs_are_errors")
def test_docstring_examples_pass() -> None:
    with LocalCluster(nodes=3, replicas=2, shards=16, **STEADY) as cluster, cluster.client(timeout_s=30.0) as kv:
        assert not [report for name, text in docstrings().items() if (report := failures(name, text, cluster, kv))]


def failures(name: str, text: str, cluster: LocalCluster, kv: Client) -> str:
    """Run the examples of one docstring and return doctest's failure report, which is empty if they pass."""
    signal.alarm(LIMIT_S)
    for prefix in ("", b""):
        kv.flush(prefix)
    names: dict[str, Any] = {**NAMES, "cluster": cluster, "kv": kv}
    report: list[str] = []
    test = doctest.DocTestParser().get_doctest(text, names, name, None, None)
    doctest.DocTestRunner(optionflags=doctest.ELLIPSIS).run(test, out=report.append)
    return "".join(report)
