"""An iteration yields each item that stays once, whatever the loop or another client does, and however long it is."""

import asyncio
from itertools import islice

import pytest

from zkv import AsyncClient
from zkv.client.collections import calls
from zkv.client.collections.base import CollectionOperations
from zkv.core.protocol.collections import PAGE_BYTES

pytestmark = pytest.mark.process
COUNT = 100
each_size = pytest.mark.parametrize("padding", ["", "." * (PAGE_BYTES // 40)], ids=["one page", "three pages"])


@pytest.fixture
def kv(cluster):
    with cluster.client(namespace="loops", timeout_s=30) as client:
        yield client
        client.flush("")


@pytest.fixture
def other_kv(cluster, kv):
    with cluster.client(namespace=kv.namespace, timeout_s=30) as client:
        yield client


def names(padding):
    return [f"{number:03}{padding}" for number in range(COUNT)]


def numbers(visited):
    return [int(name[:3]) for name in visited]


DEQUE_CHANGES = {
    "popleft": lambda items, item: items.popleft(),
    "appendleft": lambda items, item: items.appendleft("new"),
    "append": lambda items, item: items.append("new"),
    "rotate": lambda items, item: items.append(items.popleft()),
    "remove": lambda items, item: items.remove(item),
    "insert": lambda items, item: items.insert(1, "new"),
}


@each_size
@pytest.mark.parametrize("change", DEQUE_CHANGES)
def test_loop_that_changes_its_deque_visits_each_item_once(kv, padding, change):
    items, visited = kv.deque("d"), []
    items.extend(names(padding))
    for item in items:
        visited.append(item)
        DEQUE_CHANGES[change](items, item)
    assert numbers(visited) == [*range(COUNT)]


@each_size
def test_reversed_and_asynchronous_loops_visit_each_item_once(cluster, kv, padding):
    async def drain():
        async with AsyncClient(cluster.manager, namespace=kv.namespace, timeout_s=30) as client:
            return [item async for item in client.deque("d") if await client.deque("d").popleft()]

    kv.deque("d").extend(names(padding))
    assert (
        numbers(item for item in reversed(kv.deque("d")) if kv.deque("d").appendleft(kv.deque("d").pop()))
        == [*range(COUNT)][::-1]
    )
    assert numbers(asyncio.run(drain())) == [*range(COUNT)]


@each_size
def test_asynchronous_hash_has_the_keys_values_and_items_of_a_dict(cluster, kv, padding):
    async def read():
        async with AsyncClient(cluster.manager, namespace=kv.namespace, timeout_s=30) as client:
            fields = client.hash("h")
            return [list(await view()) for view in (fields.keys, fields.values, fields.items)]

    stored = dict(enumerate(names(padding)))
    kv.hash("h").update(stored)
    assert asyncio.run(read()) == [list(stored), list(stored.values()), list(stored.items())]


def test_loop_over_a_deque_that_was_replaced_yields_none_of_the_new_items(kv):
    items = kv.deque("d")
    items.extend(names("." * 30_000))
    loop = iter(items)
    next(loop)
    items.clear()
    items.extend(["new"] * COUNT)
    assert "new" not in list(loop)


NAMED = {
    "hash": (lambda kv: kv.hash("c"), lambda fields, name: fields.put(name, 1)),
    "set": (lambda kv: kv.set("c"), lambda members, name: members.add(name)),
    "sorted set": (lambda kv: kv.sorted_set("c"), lambda scores, name: scores.incr(name, 1000 + int(name[:3]))),
}


@each_size
@pytest.mark.parametrize("kind", NAMED)
def test_loop_that_adds_names_and_raises_scores_visits_the_former_names_once(kv, padding, kind):
    open_it, write = NAMED[kind]
    collection, visited = open_it(kv), []
    for name in names(padding):
        write(collection, name)
    for name in collection:
        visited.append(name)
        write(collection, name)
        write(collection, f"{name}+")
    assert visited == names(padding)


LONG_PADDING = "." * 30_000
"""With it, `COUNT` names fill three pages."""


def filled(kv, kind):
    open_it, write = NAMED[kind]
    for name in names(LONG_PADDING):
        write(open_it(kv), name)
    return open_it, write


@pytest.fixture
def pages(monkeypatch):
    """The results of the calls on collections that have returned several names."""
    found, result_of = [], calls.result_of

    def recorded(*arguments):
        result = result_of(*arguments)
        found.extend([result] * isinstance(result, list))
        return result

    monkeypatch.setattr(calls, "result_of", recorded)
    return found


@pytest.mark.parametrize("kind", NAMED)
def test_loop_over_an_unchanged_collection_reads_only_the_pages_that_it_reaches(cluster, kv, kind, pages):
    open_it, write = filled(kv, kind)

    async def first_then_write():
        async with AsyncClient(cluster.manager, namespace=kv.namespace, timeout_s=30) as client:
            first = await anext(aiter(open_it(client)))
            await write(open_it(client), first)
            return first

    for count, expected in ((1, 1), (COUNT // 2, 2), (COUNT, 3)):
        pages.clear()
        assert (numbers(islice(open_it(kv), count)), len(pages)) == ([*range(count)], expected)
    pages.clear()
    write(open_it(kv), next(iter(open_it(kv))))
    assert asyncio.run(first_then_write()) in names(LONG_PADDING)[:2]
    assert len(pages) == 2


@pytest.mark.parametrize("kind", NAMED)
def test_asynchronous_loop_does_not_visit_what_its_client_adds(cluster, kv, kind):
    open_it, write = filled(kv, kind)

    async def visit():
        async with AsyncClient(cluster.manager, namespace=kv.namespace, timeout_s=30) as client:
            return [name async for name in open_it(client) if await write(open_it(client), f"{name}+")]

    assert asyncio.run(visit()) == names(LONG_PADDING)


@pytest.mark.parametrize("kind", NAMED)
def test_loop_in_a_transaction_does_not_visit_what_it_adds(kv, kind):
    open_it, write = filled(kv, kind)

    def visit(tx):
        for name in open_it(tx):
            write(open_it(tx), "099z")
            yield name

    assert kv.transact(lambda tx: list(visit(tx))) == names(LONG_PADDING)


@pytest.mark.parametrize("kind", NAMED)
def test_loop_ends_although_another_client_keeps_adding_names(kv, other_kv, kind):
    (open_it, write), visited = filled(kv, kind), []
    for number, name in enumerate(islice(open_it(kv), 3 * COUNT), COUNT):
        visited.append(name)
        write(open_it(other_kv), f"{number}{LONG_PADDING}")
    assert numbers(visited) == [*range(len(visited))]
    assert COUNT <= len(visited) < 2 * COUNT


def test_member_that_another_client_moves_across_the_position_of_a_loop_is_visited_once(kv, other_kv):
    open_it, _ = filled(kv, "sorted set")
    loop, (first, *others, last) = iter(open_it(kv)), names(LONG_PADDING)
    assert next(loop) == first
    open_it(other_kv).update({first: 5000, last: 0})
    assert sorted(loop) == [*others, last]


def before_each_call(monkeypatch, collection, change):
    """Run `change`, as another client might, before each request of `collection`."""

    def call(*arguments, **options):
        change()
        return CollectionOperations._call(collection, *arguments, **options)

    monkeypatch.setattr(collection, "_call", call)


def test_sorted_set_whose_scores_change_between_pages_yields_each_member_once(kv, other_kv, monkeypatch):
    members, other, scores = names("." * 30_000), other_kv.sorted_set("c"), kv.sorted_set("c")
    other.update(zip(members, range(COUNT), strict=True))

    def reverse_and_add():
        other.update({member: -score for member, score in other.range_by_rank()})
        other.add(f"050 new {len(other)}")

    before_each_call(monkeypatch, scores, reverse_and_add)
    loop = iter(scores)
    first = next(loop)
    reverse_and_add()
    assert sorted(member for member in (first, *loop) if "new" not in member) == members
    listed = [member for member, _ in scores.range_by_rank()]
    assert len(listed) == len(set(listed))


def test_paged_operations_of_a_deque_meet_each_item_once_while_it_shifts(kv, monkeypatch):
    values, other, items = [bytes([number % 2]) * 30_000 for number in range(COUNT)], kv.deque("d"), kv.deque("d")
    other.extend(values)
    before_each_call(monkeypatch, items, lambda: other.appendleft("new"))
    assert [value for value in items[:] if value != "new"] == values
    assert (items.count(values[0]), items.discard(values[1]), other.count(values[1])) == (COUNT // 2, COUNT // 2, 0)
