"""What the manual promises about Celery beat and OpenTelemetry, beyond the output of its examples."""

import asyncio
import os
import subprocess
import sys
from contextlib import suppress

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode

from tests.docs.pages import blocks_of
from tests.process.support import STEADY, WAIT_S, environment, eventually
from zkv import AsyncClient, LocalCluster, WrongType

pytestmark = pytest.mark.process


def example(page, word):
    (text,) = (block.text for block in blocks_of(page) if block.kind == "python" and word in block.text)
    return text


def test_celery_beat_continues_after_an_outage(tmp_path):
    (tmp_path / "clock.py").write_text(example("docs/guide/celery.md", "beat_schedule"))
    log = tmp_path / "beat.log"
    log.touch()
    with LocalCluster(1, shards=16, **STEADY) as cluster, cluster.client() as kv:
        broker = cluster.manager.replace("tcp", "zkv") + "?timeout_s=0.5"
        variables = environment() | {"ZKV_MANAGER": cluster.manager, "CELERY_BROKER_URL": broker}
        command = [sys.executable, "-m", "celery", "-A", "clock", "beat", "--logfile", os.fspath(log)]
        tasks = kv.queue("kombu.celery")
        with subprocess.Popen(command, cwd=tmp_path, env=variables, stdout=subprocess.DEVNULL) as beat:
            try:
                eventually(lambda: tasks.counts()["ready"] > 0, "beat publishes a task")
                cluster.pause("server1")
                eventually(lambda: "Message Error" in log.read_text(), "beat gives up a run")
                cluster.resume("server1")
                published = tasks.counts()["ready"]
                eventually(lambda: tasks.counts()["ready"] > published + 2, "beat publishes again")
                assert beat.poll() is None
            finally:
                beat.terminate()
                beat.wait(WAIT_S)


@pytest.fixture
def exporter(monkeypatch):
    """Collect the spans of `trace.get_tracer`. A global provider is not used, because it cannot be removed again."""
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    return exporter


def test_span_of_a_call_is_a_child_of_the_callers_span(exporter, monkeypatch):
    with LocalCluster(1, shards=16) as cluster:
        monkeypatch.setenv("ZKV_MANAGER", cluster.manager)
        exec(example("docs/operating/monitoring.md", "def trace_call"), {})
    read, checkout = exporter.get_finished_spans()
    assert read.name == "get"
    assert checkout.name == "checkout"
    assert read.parent == checkout.context


def test_spans_of_concurrent_tasks_have_their_own_parents_and_errors(exporter):
    names = {}
    exec(example("docs/operating/monitoring.md", "def trace_call").partition("\nwith Client")[0], names)

    async def add_one(tx, key):
        tx.put(key, await tx.get(key, 0) + 1)

    async def serve(kv, name):
        with names["tracer"].start_as_current_span(name), suppress(WrongType):
            await kv.transact(add_one, f"{name}:count")
            await kv.put(name, "text")
            await kv.incr(name)

    async def main(manager):
        async with AsyncClient(manager, on_call=names["trace_call"]) as kv:
            await asyncio.gather(serve(kv, "first"), serve(kv, "second"))

    with LocalCluster(1, shards=16, **STEADY) as cluster:
        asyncio.run(main(cluster.manager))
    spans = exporter.get_finished_spans()
    roots = [span for span in spans if span.parent is None]
    assert sorted(root.name for root in roots) == ["first", "second"]
    for root in roots:
        children = [span for span in spans if span.parent == root.context]
        assert len(children) > 2
        assert [(span.name, span.status.status_code) for span in children[-2:]] == [
            ("put", StatusCode.UNSET),
            ("incr", StatusCode.ERROR),
        ]
