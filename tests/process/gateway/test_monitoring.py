"""INFO, CONFIG GET and MEMORY USAGE report true figures, to those who may know them."""

import subprocess
from pathlib import Path

import pytest

from tests.process.support import cluster_of_module, eventually
from tests.support.gateway import OK, RawClient, Typed, error_of, gateway_in_thread
from tests.support.services import missing
from zkv.gateway import limits

pytestmark = pytest.mark.process
LIMIT_BYTES = 200 * 2**20
FILLING = [
    ["set", "text", "x" * 5000],
    ["rpush", "list", *range(200)],
    ["sadd", "set", *range(200)],
    ["hset", "hash", *range(400)],
    ["zadd", "zset", *range(400)],
    ["xadd", "stream", "*", "field", "x" * 5000],
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = {"memory_limit_bytes": LIMIT_BYTES, "eviction": "lru", "secure": True}
    with cluster_of_module(tmp_path_factory, nodes=2, replicas=2, shards=8, **settings) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    monkeypatch.setattr(limits, "USAGE_WAIT_S", 20.0)


@pytest.fixture
def password(cluster):
    return Path(cluster.secret).read_text()


@pytest.fixture
def ask(ask, password):
    """A connection with the secret of the whole cluster. It leaves the nodes small enough to be counted at once."""
    assert ask("auth", password) == OK
    yield ask
    ask("flushall")


def info(ask, *sections):
    return dict(line.split(":", 1) for line in ask("info", *sections).decode().splitlines() if ":" in line)


def titles(text):
    return [line[2:] for line in text.decode().splitlines() if line.startswith("#")]


def test_sections_are_chosen_as_in_redis(ask):
    assert titles(ask("info", "KEYSPACE", "nonsense", "server", "Server")) == ["Server", "Keyspace"]
    assert ask("info", "nonsense") == b""
    assert "Commandstats" not in titles(ask("info"))
    assert (
        titles(ask("info", "default", "commandstats"))
        == titles(ask("info", "all"))
        == titles(ask("info", "everything", "cpu"))
    )
    assert titles(ask.pipeline([["multi"], ["info", "memory"], ["exec"]])[-1][0]) == ["Memory"]
    assert titles(ask("eval", "return redis.call('info', 'stats')", 0)) == ["Stats"]


def test_keyspace_counts_the_keys_of_redis_clients(ask, kv):
    kv.put(b"only for Python", 1)
    ask.pipeline([*FILLING, ["set", b"\xff", 1], ["script", "load", "return 1"], ["select", 3], ["set", "a", 1]])
    ask.pipeline([["setex", "b", 1000, 1], ["setex", "c", 3000, 1]])

    def keyspace():
        found = info(ask, "keyspace")
        return found.keys() == {"db0", "db3"} and found["db3"].startswith("keys=3,expires=2,") and found

    found = eventually(keyspace, "the nodes count the keys")
    assert found["db0"] == "keys=7,expires=0,avg_ttl=0"
    assert 1_800_000 < int(found["db3"].partition("avg_ttl=")[2]) <= 2_000_000


def test_keyspace_of_large_nodes_comes_from_their_census(ask, kv):
    kv.mput(dict.fromkeys(map(str, range(5000)), 1))
    eventually(lambda: info(ask).get("db0") == "keys=5000,expires=0,avg_ttl=0", "the nodes take a census")


def test_memory_and_its_settings_are_those_of_the_nodes(ask):
    ask("set", "a", "x" * 1_000_000)
    fields = info(ask, "memory")
    assert 2_000_000 < int(fields["used_memory"]) <= int(fields["used_memory_peak"])
    assert (fields["maxmemory_human"], fields["maxmemory_policy"]) == ("400.00M", "allkeys-lru")
    settings = [b"maxmemory", b"%d" % (2 * LIMIT_BYTES), b"maxmemory-policy", b"allkeys-lru", b"databases", b"16"]
    assert ask("config", "get", "maxmemory*", "databases") == settings


def test_policy_of_the_namespace_is_reported_instead_of_the_clusters(cluster, namespace, ask):
    cluster.set_namespace(namespace, eviction="none")
    try:
        eventually(lambda: info(ask, "memory")["maxmemory_policy"] == "noeviction", "the nodes know the policy")
    finally:
        cluster.set_namespace(namespace, eviction="cluster")


def test_statistics_count_connections_commands_and_expired_keys(gateway, ask):
    before = info(ask, "stats")
    with RawClient(gateway.port) as other:
        other("ping")
    ask.pipeline([["psetex", "a", 1, "x"], ["get", "b"], ["get", "b"]])
    after = info(ask, "stats")
    grown = {name: int(after[name]) - int(before[name]) for name in before if name.startswith("total_co")}
    assert grown == {"total_connections_received": 1, "total_commands_processed": 4}
    eventually(lambda: int(info(ask, "stats")["expired_keys"]) == int(before["expired_keys"]) + 1, "the key expires")


@pytest.mark.parametrize("is_queued", [False, True])
def test_lookups_calls_errors_and_input_are_counted_as_in_redis(ask, redis, is_queued):
    reads = {
        "text": "get getex mget exists touch ttl pttl expiretime pexpiretime type getdel",
        "hash": "hgetall hkeys hvals hlen",
        "list": "llen",
        "set": "scard smembers",
        "zset": "zcard",
    }
    requests = [*FILLING, ["mget", "text", "a", "b"], ["exists", "a", "set", "set"], ["incr", "text"]]
    requests += [[name, key] for kind, names in reads.items() for name in names.split() for key in (kind, "missing")]
    requests += [[name, key, 0] for name in ("hget", "hmget") for key in ("hash", "missing")] + [["getset", "a", 1]]
    names = ["keyspace_hits", "keyspace_misses", "total_commands_processed", "total_net_input_bytes"]
    names += ["total_error_replies", *(f"cmdstat_{request[0]}" for request in requests)]

    def counters(client):
        fields = info(client, "all")
        return {name: int(fields.get(name, "0").removeprefix("calls=").partition(",")[0]) for name in names}

    def growth(client):
        before = counters(client)
        client.pipeline([["nonsense"], *([["multi"], *requests, ["exec"]] if is_queued else requests)])
        return {name: count - before[name] for name, count in counters(client).items()}

    assert growth(ask) == growth(redis)
    assert int(info(ask)["total_net_output_bytes"]) > 25_000


def test_user_sees_its_quota_as_maxmemory_and_only_its_own_traffic(cluster, namespace, gateway, ask):
    cluster.set_namespace(f"{namespace}.1", quota="64KiB", eviction="ttl")
    ask.pipeline([["set", "a", "x" * 1_000_000], ["get", "a"], ["psetex", "b", 1, "x"]])
    with RawClient(gateway.port) as user:
        user("auth", Path(cluster.add_user(f"user-{namespace}", write=f"{namespace}.1")).read_text())
        settings = [b"maxmemory", b"65536", b"maxmemory-policy", b"volatile-ttl"]
        eventually(lambda: user("config", "get", "maxmemory*") == settings, "the nodes know the quota")
        user.pipeline([["select", 1], ["get", "a"], ["psetex", "b", 1, "x"]])
        eventually(lambda: info(user)["expired_keys"] == "1", "the key expires")
        assert [user("setex", number, 600, "x" * 2000) for number in range(50)] == [OK] * 50
        eventually(lambda: int(info(user)["evicted_keys"]) == 50 - user("dbsize"), "the evictions have ended")
        fields = info(user, "all")
    assert 32_768 < int(fields["used_memory"]) <= int(fields["maxmemory"]) == 65_536
    assert (fields["keyspace_hits"], fields["keyspace_misses"]) == ("0", "1")
    assert "cmdstat_set" not in fields
    assert int(fields["total_net_input_bytes"]) < 1_000_000
    fields = info(ask)
    assert (fields["keyspace_hits"], fields["keyspace_misses"], fields["maxmemory_human"]) == ("1", "1", "400.00M")
    ask("select", 1)
    assert ask("config", "get", "maxmemory*") == settings


def test_reader_sees_only_its_database_and_may_count_and_sort(cluster, namespace, gateway, ask):
    ask.pipeline([["set", "a", "x" * 1_000_000], ["select", 1], ["pfadd", "a", 1, 2], ["rpush", "b", 2, 1]])
    with RawClient(gateway.port) as reader:
        reader("auth", Path(cluster.add_user(f"user-{namespace}", read=f"{namespace}.1")).read_text())
        eventually(lambda: info(reader).get("db1", "").startswith("keys=2,"), "the nodes count the keys")
        fields = info(reader)
        assert fields.keys().isdisjoint(("db0", "used_memory_peak", "expired_keys", "evicted_keys"))
        assert 0 < int(fields["used_memory"]) < 10_000
        assert error_of(reader("memory", "usage", "a")).startswith("NOPERM")
        reader("select", 1)
        assert reader("memory", "usage", "a") == ask("memory", "usage", "a")
        assert reader.pipeline([["pfcount", "a"], ["pfcount", "a", "a"], ["sort_ro", "b"]]) == [2, 2, [b"1", b"2"]]


def test_info_repeats_its_last_figures_while_the_cluster_is_away(steady_cluster, monkeypatch):
    cluster = steady_cluster(1, 1, shards=2)
    with gateway_in_thread(cluster.manager) as gateway, RawClient(gateway.port) as ask:
        ask("set", "a", 1)
        known = info(ask, "memory", "keyspace")
        assert known.keys() >= {"maxmemory_policy", "db0"}
        cluster.close()
        monkeypatch.setattr(limits, "USAGE_WAIT_S", 0.05)
        assert info(ask, "memory", "keyspace") == known
        assert ask("config", "get", "maxmemory-policy") == [b"maxmemory-policy", b"noeviction"]


def test_memory_usage_is_measured_by_the_node_or_else_estimated(ask):
    requests = [["memory", "usage", request[1], "SAMPLES", 0] for request in FILLING]
    uncommitted = ask.pipeline([["multi"], *FILLING, *requests, ["exec"]])[-1][len(FILLING) :]
    measured = ask.pipeline(requests)
    assert ask.pipeline([["multi"], *requests, ["exec"]])[-1] == measured
    assert 5000 < measured[0] < 5500
    assert all(size / 3 < estimate < 3 * size for size, estimate in zip(measured, uncommitted, strict=True))
    assert ask("memory", "usage", "missing") == Typed("$", b"-1")
    assert error_of(ask("memory", "usage", "text", "samples")) == "ERR syntax error"


def test_redis_cli_finds_the_largest_key(gateway, ask, password):
    if lack := missing("redis-cli"):
        pytest.skip(lack)
    ask.pipeline(FILLING)
    command = ["redis-cli", "-p", str(gateway.port), "--no-auth-warning", "-a", password, "--memkeys"]
    output = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout
    assert f"""'"list"' has {ask("memory", "usage", "list")} bytes""" in output
