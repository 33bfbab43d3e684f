"""The attributes of an object count towards the limit of a value, however it is written."""

import inspect
from dataclasses import dataclass

import pytest

from tests.process.support import WAIT_S
from zkv import AsyncClient, LocalCluster, TooLarge
from zkv.values import TYPED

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
    with LocalCluster(1, shards=4, value_limit_bytes=LIMIT_BYTES) as cluster:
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
def test_value_whose_attributes_exceed_the_limit_is_refused(path, kv, reader):
    write, _ = PATHS[path]
    with pytest.raises(TooLarge):
        run(kv, lambda client: write(client, report_with(LIMIT_BYTES)))
    assert not reader.exists("key")


@pytest.mark.parametrize("path", ["put", "mput", "pipeline hash put", "atomic put", "transaction stream add"])
def test_value_of_exactly_the_limit_keeps_its_attributes(path, kv, reader):
    write, read = PATHS[path]
    size_bytes = LIMIT_BYTES + 1000 - len(TYPED.encode(report_with(1000)).data)
    run(kv, lambda client: write(client, report_with(size_bytes)))
    assert attribute_sizes([read(reader)]) == [size_bytes]


def test_item_of_a_deque_keeps_its_attributes(reader):
    reader.deque("key").append(report_with(10))
    assert attribute_sizes(list(reader.deque("key"))) == [10]
