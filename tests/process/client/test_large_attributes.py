"""A write succeeds, with a warning, if only the fields of its objects fit under the limit that applies to it."""

import asyncio
import inspect
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from tests.process.support import STEADY, WAIT_S
from zkv import AsyncClient, LocalCluster, ManagerUnreachable, TooLarge
from zkv.client.recipes.queues.fanout import put_to_all
from zkv.client.transactions import footprint
from zkv.values import TYPED, losses

pytestmark = pytest.mark.process
LIMIT_BYTES = 50_000


@dataclass
class Report:
    title: str


def report_with(size_bytes, title="sales"):
    report = Report(title)
    report.rendered = "x" * size_bytes
    return report


def attribute_sizes(reports):
    assert [report.title for report in reports] == ["sales"] * len(reports)
    return [len(getattr(report, "rendered", "")) for report in reports]


@pytest.fixture(scope="module")
def cluster(nothing_is_left):
    with LocalCluster(1, shards=4, value_limit_bytes=LIMIT_BYTES, **STEADY) as cluster:
        yield cluster


@pytest.fixture
def reader(cluster, request):
    """A client whose options differ from those of `kv`, so that the two do not share a connection."""
    with cluster.client(timeout_s=WAIT_S, namespace=f"n{id(request)}", subscribe=False) as reader:
        yield reader
        reader.flush("")


@pytest.fixture
def kv(front_end, cluster, reader):
    """A client that has not made a call, and therefore does not know the cluster's limit."""
    losses._REPORTED.clear()
    with front_end.open(cluster.manager, timeout_s=WAIT_S, namespace=reader.namespace) as kv:
        yield kv


def run(kv, action):
    """Call `action` with the real client, and await its result if that is an asynchronous one."""
    result = action(getattr(kv, "inner", kv))
    return kv.runner.run(result) if inspect.isawaitable(result) else result


def piped(action, **options):
    def execute(kv, value):
        pipeline = kv.pipeline(**options)
        action(pipeline, value)
        return pipeline.execute()

    return execute


def transacted(action):
    async def awaiting(tx, value):
        await action(tx, value)

    return lambda kv, value: kv.transact(awaiting if isinstance(kv, AsyncClient) else action, value)


def get(kv):
    return kv.get("key")


def first_entry(kv):
    return next(iter(kv.stream("key"))).value


def first_job(kv):
    return kv.queue("key").take(WAIT_S).value


def field(kv):
    return kv.hash("key")["field"]


IN_EVERY_FRONT_END = {
    "put": (lambda kv, value: kv.put("key", value), get),
    "put if absent": (lambda kv, value: kv.put("key", value, if_absent=True), get),
    "getset": (lambda kv, value: kv.getset("key", value), get),
    "hash put": (lambda kv, value: kv.hash("key").put("field", value), field),
    "hash setdefault": (lambda kv, value: kv.hash("key").setdefault("field", value), field),
    "hash update": (lambda kv, value: kv.hash("key").update(field=value), field),
    "stream add": (lambda kv, value: kv.stream("key").add(value), first_entry),
    "stream add with id": (lambda kv, value: kv.stream("key").add(value, id=f"{2**60}-1"), first_entry),
}
JOBS = {
    "queue put": (lambda kv, value: kv.queue("key").put(value), first_job),
    "queue add": (lambda kv, value: kv.queue("key").add(value, id="a"), first_job),
}
PATHS = {
    **IN_EVERY_FRONT_END,
    **JOBS,
    "mput": (lambda kv, value: kv.mput({"key": value, "other": 1}), get),
    "atomic mput": (lambda kv, value: kv.mput({"key": value, "other": 1}, atomic=True), get),
    "update": (lambda kv, value: kv.update("key", lambda _: value), get),
    **{f"pipeline {name}": (piped(write), read) for name, (write, read) in IN_EVERY_FRONT_END.items()},
    **{f"atomic {name}": (piped(write, atomic=True), read) for name, (write, read) in IN_EVERY_FRONT_END.items()},
    **{f"transaction {name}": (transacted(write), read) for name, (write, read) in (IN_EVERY_FRONT_END | JOBS).items()},
}


@pytest.mark.parametrize("path", PATHS)
def test_first_call_of_a_client_stores_the_fields_if_only_they_fit(path, kv, reader):
    write, read = PATHS[path]
    with pytest.warns(RuntimeWarning, match="Report is stored without the attributes rendered"):
        run(kv, lambda client: write(client, report_with(LIMIT_BYTES)))
    assert attribute_sizes([read(reader)]) == [0]


@pytest.mark.parametrize("path", ["put", "mput", "pipeline hash put", "atomic put", "transaction stream add"])
def test_value_of_exactly_the_limit_keeps_its_attributes(path, kv, reader):
    write, read = PATHS[path]
    size_bytes = LIMIT_BYTES + 1000 - len(TYPED.encode(report_with(1000)).data)
    run(kv, lambda client: write(client, report_with(size_bytes)))
    assert attribute_sizes([read(reader)]) == [size_bytes]


@pytest.mark.filterwarnings("ignore:.*without the attributes:RuntimeWarning")
@pytest.mark.parametrize("path", ["put", "mput", "pipeline hash put", "atomic put", "transaction put"])
def test_fields_beyond_the_limit_are_refused(path, kv, reader):
    with pytest.raises(TooLarge):
        run(kv, lambda client: PATHS[path][0](client, report_with(10, title="x" * LIMIT_BYTES)))
    assert not reader.exists("key")


def put_each(kv, reports):
    for key, report in reports.items():
        kv.put(key, report)


async def await_each_put(tx, reports):
    for key, report in reports.items():
        await tx.put(key, report)


BATCHES = {
    "mput": lambda kv, reports: kv.mput(reports),
    "pipeline": piped(put_each),
    "atomic mput": lambda kv, reports: kv.mput(reports, atomic=True),
    "atomic pipeline": piped(put_each, atomic=True),
    "transaction": lambda kv, reports: kv.transact(
        await_each_put if isinstance(kv, AsyncClient) else put_each, reports
    ),
}


@pytest.mark.parametrize("batch", BATCHES)
def test_other_values_of_a_batch_keep_their_attributes(batch, kv, reader):
    reports = {"large": report_with(LIMIT_BYTES), "small": report_with(10)}
    with pytest.warns(RuntimeWarning, match="too large"):
        run(kv, lambda client: BATCHES[batch](client, reports))
    assert attribute_sizes(reader.mget(list(reports))) == [0, 10]


@pytest.mark.parametrize("limit", ["TRANSACTION_BYTES", "SHARE_BYTES"])
@pytest.mark.parametrize("batch", ["atomic mput", "atomic pipeline", "transaction"])
def test_transaction_stores_the_fields_if_its_values_are_too_large_together(batch, limit, kv, reader, monkeypatch):
    monkeypatch.setattr(footprint, limit, 100_000)
    reports = {f"key{number}": report_with(40_000) for number in range(12)}
    with pytest.warns(RuntimeWarning, match="too large"):
        run(kv, lambda client: BATCHES[batch](client, reports))
    assert attribute_sizes(reader.mget(list(reports))) == [0] * 12


def test_transaction_that_loses_attributes_takes_effect_once(reader, monkeypatch):
    def store(tx):
        tx.put("runs", tx.get("runs", 0) + 1)
        for _ in range(5):
            tx.stream("log").add(report_with(40_000))

    losses._REPORTED.clear()
    monkeypatch.setattr(footprint, "TRANSACTION_BYTES", 100_000)
    with pytest.warns(RuntimeWarning, match="too large"):
        reader.transact(store)
    assert reader.get("runs") == 1
    assert attribute_sizes([entry.value for entry in reader.stream("log")]) == [0] * 5


@pytest.mark.parametrize("limit", ["TRANSACTION_BYTES", "SHARE_BYTES"])
def test_transaction_that_loses_attributes_stores_all_items_of_an_iterator(limit, kv, reader, monkeypatch):
    monkeypatch.setattr(footprint, limit, 100_000)
    keys = [f"key{number}" for number in range(12)]
    items = ((key, report_with(40_000)) for key in keys)
    with pytest.warns(RuntimeWarning, match="too large"):
        run(kv, lambda client: BATCHES["transaction"](client, SimpleNamespace(items=lambda: items)))
    assert attribute_sizes(reader.mget(keys)) == [0] * 12


@pytest.mark.filterwarnings("ignore:.*without the attributes:RuntimeWarning")
@pytest.mark.parametrize("last_call", ["put", "get"])
def test_overwrite_or_read_that_exceeds_the_limit_of_a_transaction_omits_attributes(last_call, reader, monkeypatch):
    def store(tx):
        tx.put("first", report_with(40_000))
        tx.put("second", report_with(10))
        if last_call == "put":
            tx.put("second", report_with(40_000))
        else:
            tx.get("k" * 500)

    monkeypatch.setattr(footprint, "TRANSACTION_BYTES", 40_500)
    reader.transact(store)
    assert attribute_sizes(reader.mget(["first", "second"])) == [0, 0]


def test_transaction_keeps_attributes_if_each_share_fits(reader, monkeypatch):
    monkeypatch.setattr(footprint, "SHARE_BYTES", 100_000)
    reports = {f"key{number}": report_with(1000) for number in range(120)}
    reader.transact(put_each, reports)
    assert attribute_sizes(reader.mget(list(reports))) == [1000] * 120


@pytest.mark.filterwarnings("ignore:.*without the attributes:RuntimeWarning")
def test_function_reads_a_collection_whose_draft_fits_only_without_attributes(reader):
    lengths = []

    def store(tx):
        for number in range(1000):
            tx.hash("key").put(number, report_with(45_000))
            if number % 100 == 99:
                lengths.append(len(tx.hash("key")))

    reader.transact(store)
    assert lengths == list(range(100, 1001, 100))
    assert attribute_sizes(list(reader.hash("key").values())) == [0] * 1000


@pytest.mark.filterwarnings("ignore:.*without the attributes:RuntimeWarning")
@pytest.mark.parametrize("size_bytes", [1500, LIMIT_BYTES])
@pytest.mark.parametrize("last", ["last", None])
def test_first_calls_of_an_async_client_keep_their_order(size_bytes, last, cluster, reader):
    async def write():
        async with AsyncClient(cluster.manager, timeout_s=WAIT_S, namespace=reader.namespace) as kv:
            first = kv.put("key", report_with(size_bytes))
            await asyncio.gather(first, kv.put("key", last) if last else kv.delete("key"))

    asyncio.run(write())
    assert reader.get("key") == last


@pytest.mark.parametrize("path", ["put", "transaction put"])
def test_warning_names_the_caller_and_the_limit(path, reader):
    losses._REPORTED.clear()
    with pytest.warns(RuntimeWarning, match="--value-limit-bytes") as caught:
        PATHS[path][0](reader, report_with(LIMIT_BYTES))
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize("atomic", [False, True])
def test_queued_call_stores_the_fields_if_only_they_fit_into_one_request(atomic, kv, reader):
    reports = {f"field{number}": report_with(40_000) for number in range(30)}
    with pytest.warns(RuntimeWarning, match="too large"):
        run(kv, lambda client: piped(lambda p, items: p.hash("key").update(items), atomic=atomic)(client, reports))
    assert attribute_sizes(list(reader.hash("key").values())) == [0] * 30


def test_pipeline_keeps_the_order_of_a_write_that_loses_attributes(kv):
    pipeline = kv.pipeline()
    pipeline.put("key", report_with(LIMIT_BYTES))
    seen = pipeline.get("key")
    pipeline.put("key", "last")
    with pytest.warns(RuntimeWarning, match="too large"):
        pipeline.execute()
    assert (seen.result(), kv.get("key")) == (Report("sales"), "last")


@pytest.mark.filterwarnings("ignore:.*without the attributes:RuntimeWarning")
def test_recipes_store_the_fields_if_only_they_fit(reader):
    computed = []

    @reader.cached(600, name="report")
    def render():
        computed.append(1)
        return report_with(LIMIT_BYTES)

    assert (attribute_sizes([render(), render()]), computed) == ([LIMIT_BYTES, 0], [1])
    with reader.ephemeral("present", report_with(LIMIT_BYTES), ttl_s=600):
        assert attribute_sizes([reader.get("present")]) == [0]
    assert not reader.exists("present")
    queues = [reader.queue("first"), reader.queue("second")]
    put_to_all(queues, report_with(LIMIT_BYTES))
    assert attribute_sizes([queue.take(WAIT_S).value for queue in queues]) == [0, 0]


def test_unreachable_cluster_is_reported_as_for_other_values(front_end, port):
    with front_end.open(f"tcp://127.0.0.1:{port}", timeout_s=0.2) as kv:
        with pytest.raises(ManagerUnreachable):
            kv.put("key", report_with(LIMIT_BYTES))
        (error,) = kv.mput({"key": report_with(LIMIT_BYTES)}, return_exceptions=True)
    assert isinstance(error, ManagerUnreachable)
