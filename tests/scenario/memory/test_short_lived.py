"""Short-lived collections, such as the messages of gateways, are bounded in bytes and displace no key (SAFETY 54)."""

from itertools import count
from types import SimpleNamespace

import pytest

from tests.scenario import harness
from tests.scenario.collection_calls import call
from tests.scenario.transaction_calls import cluster, live_nodes
from tests.simulator.transactions.derived_state import check_derived_state
from zkv.core import gateway_keys
from zkv.core.key_rules import ENVELOPE_BYTES, NO_EXEMPTIONS
from zkv.core.keys import pack_element, pack_tuple, with_partition_prefix
from zkv.core.namespaces import prefix_of
from zkv.core.node.collections import short_lived
from zkv.core.protocol.streams import ZERO_ID, StreamPage
from zkv.core.shardmap import shard_of

LIMIT_BYTES = 1_000_000
MESSAGE = b"m" * 10_000


def in_namespace(name, key):
    return with_partition_prefix(pack_tuple(key), prefix_of(name).encode())


def in_first_shard(*key):
    return next(stored for at in count() if shard_of(stored := in_namespace(f"r{at}", key), 2) == 0)


MESSAGES = in_first_shard(*gateway_keys.MESSAGES)
SAMPLES = in_first_shard("samples", 7)


def publish(bench, message=MESSAGE, max_age_ms=30_000, key=MESSAGES):
    """Return the status of adding a message."""
    result = call(bench, "stream.add", [(b"", message)], None, max_age_ms, key=key)
    return result if isinstance(result, str) else "OK"


def publish_until_refused(bench, **options):
    """Return how many messages were added, and the status of the next one."""
    return next((at, status) for at in range(200) if (status := publish(bench, **options)) != "OK" or at == 199)


def short_lived_bytes(bench):
    for node in live_nodes(bench):
        check_derived_state(SimpleNamespace(pid=node.name, core=node))
    return max(node.state.storage.store.collections.short_lived_bytes for node in live_nodes(bench))


@pytest.mark.parametrize("eviction", ["none", "lru", "ttl"])
def test_rule_54_messages_neither_evict_keys_nor_take_their_room(eviction):
    bench = cluster(memory_limit_bytes=LIMIT_BYTES, eviction=eviction)
    added, status = publish_until_refused(bench)
    assert (20 <= added <= 25, status) == (True, "BUSY")
    names = [name for at in range(200) if shard_of(name := f"key {at}", 2) == 0][:80]
    statuses = {bench.put("P", name, MESSAGE).status for name in names}
    assert (statuses, bench.node("P").state.stats.evicted) == ({"OK"}, 0)
    assert publish(bench) == "BUSY"
    bench.advance(short_lived.GRACE_MS + 200)
    assert publish(bench) == "OK"
    assert publish(bench, bytes(LIMIT_BYTES // 2)) in ("BUSY", "NO_ROOM")
    bench.advance(short_lived.GRACE_MS + 200)
    assert publish(bench, bytes(LIMIT_BYTES // 2)) == "NO_ROOM"
    assert bench.node("P").state.stats.evicted == 0


@pytest.mark.parametrize("max_age_ms", [0, 30_000])
def test_rule_54_messages_stay_for_the_grace_period_and_their_removal_is_recorded(max_age_ms):
    bench = cluster(memory_limit_bytes=LIMIT_BYTES)
    added, _ = publish_until_refused(bench, max_age_ms=max_age_ms)
    assert short_lived_bytes(bench) <= short_lived.BORROWED * LIMIT_BYTES
    bench.advance(short_lived.GRACE_MS - 200)
    assert call(bench, "stream.length", key=MESSAGES) == added
    bench.advance(400)
    assert 0 < short_lived_bytes(bench) <= short_lived.kept_bytes(bench.node("P").state, MESSAGES)
    page = StreamPage(*call(bench, "stream.read", ZERO_ID, None, 100, False, key=MESSAGES))
    assert ZERO_ID < page.trimmed < page.ids[0]
    assert page.is_exact


@pytest.fixture
def samples_are_short_lived(monkeypatch):
    """Give the nodes rules that name a stream of samples, and none of the gateways' keys."""

    def is_samples(key):
        return key == SAMPLES

    rules = NO_EXEMPTIONS._replace(is_short_lived=is_samples, is_trimmed_by_size=is_samples)
    monkeypatch.setattr(harness, "LIBRARY_RULES", rules)


@pytest.mark.usefixtures("samples_are_short_lived")
def test_any_stream_that_the_rules_name_is_trimmed_by_size_and_displaces_no_key():
    bench = cluster(memory_limit_bytes=LIMIT_BYTES, eviction="lru")
    added, status = publish_until_refused(bench, key=SAMPLES, max_age_ms=0)
    assert (20 <= added <= 25, status) == (True, "BUSY")
    names = [name for at in range(200) if shard_of(name := f"key {at}", 2) == 0][:80]
    assert {bench.put("P", name, MESSAGE).status for name in names} == {"OK"}
    bench.advance(short_lived.GRACE_MS + 200)
    assert 0 < short_lived_bytes(bench) <= short_lived.kept_bytes(bench.node("P").state, SAMPLES)
    assert publish(bench, key=SAMPLES) == "OK"
    assert bench.node("P").state.stats.evicted == 0


@pytest.mark.usefixtures("samples_are_short_lived")
def test_stream_that_the_rules_do_not_name_keeps_its_entries_even_under_the_key_of_the_messages():
    bench = cluster(memory_limit_bytes=LIMIT_BYTES)
    assert {publish(bench) for _ in range(40)} == {"OK"}
    bench.advance(short_lived.GRACE_MS + 200)
    assert (call(bench, "stream.length", key=MESSAGES), short_lived_bytes(bench)) == (40, 0)


@pytest.mark.usefixtures("samples_are_short_lived")
def test_only_a_stream_that_is_trimmed_by_size_has_room_for_an_envelope():
    bench = cluster(value_limit_bytes=4096)
    assert publish(bench, bytes(4096 + ENVELOPE_BYTES), key=SAMPLES) == "OK"
    assert publish(bench, bytes(4097 + ENVELOPE_BYTES), key=SAMPLES) == "TOO_LARGE"
    assert publish(bench, bytes(4097), key=MESSAGES) == "TOO_LARGE"


def test_one_large_message_may_use_the_free_memory_for_the_grace_period():
    bench = cluster(memory_limit_bytes=LIMIT_BYTES)
    assert [publish(bench, bytes(LIMIT_BYTES // 2)), publish(bench)] == ["OK", "BUSY"]
    assert call(bench, "hash.update", [(pack_element(b":news"), 1)], key=in_first_shard(gateway_keys.SUBSCRIBERS)) == 1
    bench.advance(short_lived.GRACE_MS + 200)
    assert short_lived_bytes(bench) < len(MESSAGE)


def test_messages_that_were_stored_under_a_higher_limit_make_room_for_a_publisher(monkeypatch):
    bench = cluster(memory_limit_bytes=LIMIT_BYTES)
    with monkeypatch.context() as patch:
        patch.setattr(short_lived, "ASSURED", 10)
        assert {publish(bench) for _ in range(40)} == {"OK"}
    bench.advance(short_lived.GRACE_MS + 200)
    assert publish(bench) == "BUSY"
    bench.advance(100)
    assert publish(bench) == "OK"


@pytest.mark.extended
@pytest.mark.parametrize(("added", "least_kept", "most_kept"), [(9, 9, 9), (150, 1, 9)])
def test_scripts_are_evicted_only_beyond_their_share(added, least_kept, most_kept):
    bench = cluster(memory_limit_bytes=LIMIT_BYTES, eviction="lru")
    scripts = [in_first_shard(gateway_keys.SCRIPTS, f"{at:040}") for at in range(added)]
    names = [name for at in range(600) if shard_of(name := f"key {at}", 2) == 0][:250]
    for key in [scripts[0], *scripts, *names]:
        assert bench.put("P", key, MESSAGE).status == "OK"
        bench.advance(20)
    store = bench.node("P").state.storage.store
    assert least_kept <= sum(store.value(0, key) is not None for key in scripts) <= most_kept
    assert store.value(0, names[0]) is None
    for node in live_nodes(bench):
        check_derived_state(SimpleNamespace(pid=node.name, core=node))


def test_only_the_tuple_keys_of_gateways_are_recognised():
    script = gateway_keys.SCRIPTS, "0" * 40
    assert all(map(gateway_keys.is_script, [pack_tuple(script), in_namespace("redis", script)]))
    others = gateway_keys.SCRIPTS, b"zkv:gateway:scripts", pack_tuple(("a", *script)), pack_tuple((script[0] + "s", 1))
    assert not any(map(gateway_keys.is_script, [MESSAGES, *others]))
    counts = in_first_shard(gateway_keys.SUBSCRIBERS, "a")
    keys = [MESSAGES, counts, in_first_shard(*gateway_keys.MESSAGES, 1), SAMPLES, pack_tuple(script), *others]
    assert list(filter(harness.LIBRARY_RULES.is_short_lived, keys)) == [MESSAGES, counts]
    assert list(filter(harness.LIBRARY_RULES.is_trimmed_by_size, keys)) == [MESSAGES]
    assert [key for key in keys if not harness.LIBRARY_RULES.is_dumped(key)] == [counts]
