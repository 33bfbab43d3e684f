"""Collections on a real cluster behave like their Python models, in every way in which they can be called."""

import asyncio
import copy
import math
import random
from operator import attrgetter

import pytest

from tests.support.collection_changes import KINDS, LACKING, REJECTIONS, class_of, outcome
from zkv import AsyncClient, ConditionFailed, WrongType

pytestmark = pytest.mark.process
IS_METHOD = attrgetter("is_method")


@pytest.fixture
def kv(cluster):
    with cluster.client(namespace="models", timeout_s=30) as client:
        yield client
        client.flush("")


@pytest.fixture(params=KINDS)
def kind(request):
    return KINDS[request.param]


@pytest.fixture
def rng(request):
    return random.Random(request.node.name)


@pytest.mark.parametrize("in_transactions", [False, True])
def test_collection_behaves_like_its_model(kv, kind, rng, in_transactions):
    model = kind.new_model()

    def run(owner, changes):
        if in_transactions:
            owner.put("other shard", len(changes))
        return [outcome(change.call, kind.open(owner)) for change in changes], owner.exists("c")

    for _ in range(30):
        changes = kind.draw(rng, 10)
        expected = [change.apply(model, in_transaction=in_transactions) for change in changes], bool(model.items)
        assert (kv.transact(run, changes) if in_transactions else run(kv, changes)) == expected
        assert kind.contents(kind.open(kv)) == model.items


def test_every_write_sets_the_ttl_of_its_handle_and_no_read_does(kv, kind, rng):
    model = kind.new_model()
    for change in kind.draw(rng, 100, IS_METHOD):
        expected = change.apply(model)
        assert outcome(change.call, kind.open(kv, ttl_s=3600)) == expected
        expires = bool(model.items) and change.writes and expected not in REJECTIONS
        assert ((kv.ttl("c") or math.inf) <= 3600) == expires, change
        kv.persist("c")


def can_be_queued(change):
    return change.is_method and not change.is_search


def pipelined_changes(kind, rng, models, count, *, atomic):
    """Return (name, change) for the calls of a pipeline and their outcomes, and update `models`."""
    changes = [(rng.choice(list(models)), change) for change in kind.draw(rng, count, can_be_queued)]
    changed = copy.deepcopy(models)
    expected = [change.apply(changed[name]) for name, change in changes]
    errors = {
        result if result in REJECTIONS else ConditionFailed
        for (_, change), result in zip(changes, expected, strict=True)
        if atomic and change.fails_atomic_pipeline(result)
    }
    if errors:  # any shard may be the first to report its error
        return changes, [[error] * count for error in errors]
    models.update(changed)
    return changes, [expected]


@pytest.mark.parametrize("atomic", [False, True], ids=["plain", "atomic"])
def test_pipeline_behaves_like_the_models(kv, kind, rng, atomic):
    models = {name: kind.new_model() for name in ("c", "other shard")}
    for _ in range(60 if atomic else 15):
        changes, possible = pipelined_changes(kind, rng, models, 4 if atomic else 30, atomic=atomic)
        with kv.pipeline(atomic=atomic, return_exceptions=True) as pipeline:
            for name, change in changes:
                change.call(kind.open(pipeline, name))
        assert list(map(class_of, pipeline.results)) in possible, changes
        assert [kind.contents(kind.open(kv, name)) for name in models] == [model.items for model in models.values()]


def test_asyncio_collection_behaves_like_its_model(cluster, kv, kind, rng):
    models = {"c": kind.new_model()}

    async def run(owner, changes):
        results = []
        for change in changes:
            try:
                results.append(await change.call(kind.open(owner)))
            except (*LACKING, WrongType) as error:
                results.append(class_of(error))
        return results, [item async for item in kind.open(owner)]

    async def main():
        async with AsyncClient(cluster.manager, namespace=kv.namespace, timeout_s=30) as client:
            for is_atomic in (False, True) * 8:
                changes = kind.draw(rng, 10, IS_METHOD)
                expected = [change.apply(models["c"], in_transaction=is_atomic) for change in changes]
                found = await (client.transact(run, changes) if is_atomic else run(client, changes))
                assert found == (expected, list(kind.open(kv)))
                changes, possible = pipelined_changes(kind, rng, models, 5, atomic=is_atomic)
                async with client.pipeline(atomic=is_atomic, return_exceptions=True) as pipeline:
                    for _, change in changes:
                        change.call(kind.open(pipeline))
                assert list(map(class_of, pipeline.results)) in possible, changes
                assert kind.contents(kind.open(kv)) == models["c"].items

    asyncio.run(main())
