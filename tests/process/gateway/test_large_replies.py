"""Every reply is limited while it is built. A new command fails the first test until it is classified."""

import tracemalloc

import pytest

from tests.support.gateway import OK, RawClient, Typed, error_of, packed
from zkv.core.limits import KIB, MIB
from zkv.gateway import limits
from zkv.gateway.table import COMMANDS

pytestmark = pytest.mark.process
NAMESPACE = "large"
REFUSAL = "cannot read or return more than"
ITEM = "i" * 30 * KIB
ITEMS = 1000
"""Each collection has 30 MiB."""
VALUE_BYTES = 512 * KIB
REPEATS = 400
"""So many values have 200 MiB."""
VALUES = [f"value:{number}" for number in range(REPEATS)]
ALL = 100_000

WHOLE_COLLECTIONS = f"""
    hgetall hash; hkeys hash; hvals hash; hrandfield hash -{ALL} withvalues; hscan hash 0 count {ALL};
    lrange list 0 -1; lpop list {ALL}; rpop list {ALL}; lmpop 1 list left count {ALL}; blmpop 1 1 list left count {ALL};
    smembers set; srandmember set -{ALL}; spop set {ALL}; sscan set 0 count {ALL}; sunion set set; sinter set set;
    sdiff set missing; sunionstore target set; sinterstore target set; sdiffstore target set; sintercard 1 set;
    zrange scores 0 -1; zrevrange scores 0 -1; zrangebyscore scores -inf inf; zrevrangebyscore scores inf -inf;
    zrangebylex scores - +; zrevrangebylex scores + -; zrangestore target scores 0 -1; zrandmember scores -{ALL};
    zscan scores 0 count {ALL}; zpopmin scores {ALL}; zpopmax scores {ALL}; zmpop 1 scores min count {ALL};
    bzmpop 1 1 scores min count {ALL}; zunion 2 scores scores; zinter 2 scores scores; zdiff 2 scores missing;
    zintercard 1 scores; zunionstore target 1 scores; zinterstore target 1 scores; zdiffstore target 1 scores;
    xrange stream - +; xrevrange stream + -; xread streams stream 0; xreadgroup group new a streams stream >;
    xreadgroup group old a streams stream 0; xautoclaim stream old a 0 0 count {ALL}; xinfo stream stream full count 0;
    xclaim stream old a 0 {" ".join(f"1-{number}" for number in range(ITEMS))};
    sort list alpha; sort_ro set alpha; copy hash target; rename list target; renamenx set missing
"""
"""Commands that read or return a whole collection."""
REPEATED_VALUES = f"""
    mget {" value:0" * REPEATS}; mget {" ".join(VALUES)}; hmget big {" field" * REPEATS};
    hrandfield big -{REPEATS} withvalues; xread streams {" entry" * REPEATS} {" 0" * REPEATS};
    sort zeros get value:*; sort zeros get value:* store target; sort_ro numbers by value:* alpha;
    sort_ro zeros {" get value:*" * 100}; pfcount {" ".join(VALUES)}; pfmerge target {" ".join(VALUES)};
    bitop or target {" ".join(VALUES)}
"""
"""Commands that name many values, or one value many times."""
SINGLE_VALUES = f"""
    get value:0; getex value:0 persist; getrange value:0 1 -1; substr value:0 1 -1; hget big field; lindex one 0;
    xrange entry - +; eval return(redis.call('get',KEYS[1])) 1 value:0; eval_ro return(string.rep('x',{VALUE_BYTES})) 0;
    command
"""
"""Commands whose reply is large only if an EXEC repeats them."""
OTHER_SINGLE_VALUES = """set getset getdel lmove rpoplpush blmove brpoplpush blpop brpop bzpopmin bzpopmax evalsha
    evalsha_ro lcs"""
"""Commands that return one value, on the same paths as `SINGLE_VALUES`."""
SMALL = """setnx setex psetex mset msetnx incr decr incrby decrby incrbyfloat strlen append setrange getbit setbit
    bitfield bitfield_ro bitcount bitpos del unlink exists touch type expire pexpire expireat pexpireat ttl pttl
    expiretime pexpiretime persist hset hmset hsetnx hdel hstrlen hexists hlen hincrby hincrbyfloat lpush rpush lpushx
    rpushx linsert lset llen lpos lrem ltrim sadd srem scard sismember smismember smove zadd zincrby zrem zcard zscore
    zmscore zrank zrevrank zcount zlexcount zremrangebyrank zremrangebyscore zremrangebylex xadd xtrim xdel xsetid
    xgroup|create xgroup|setid xgroup|destroy xgroup|createconsumer xgroup|delconsumer xgroup|help xack xinfo|help xlen
    pfadd dbsize randomkey flushdb flushall subscribe psubscribe ssubscribe publish spublish pubsub|numsub
    pubsub|shardnumsub pubsub|numpat multi discard watch unwatch script|load script|exists script|flush ping echo select
    hello auth quit reset client|id client|getname client|setname client|setinfo client|info acl|whoami info time role
    wait memory|usage command|getkeys command|count command|list"""
"""Commands whose reply is short, or about as long as their request."""
LISTS = """scan keys xpending xinfo|groups xinfo|consumers unsubscribe punsubscribe sunsubscribe pubsub|channels
    pubsub|shardchannels client|list config|get command|info command|docs"""
"""Commands that list names. Each has a limit of its own in `zkv.gateway.limits`, or the things that it lists have."""


def requests_in(text):
    return [request.split() for request in text.split(";")]


def name_of(request):
    return "|".join(request[:2]) if request[0] == "xinfo" else request[0]


def test_every_command_is_classified():
    tested = {name_of(request) for request in requests_in(f"{WHOLE_COLLECTIONS}; {REPEATED_VALUES}; {SINGLE_VALUES}")}
    names = [*tested, "exec", *f"{OTHER_SINGLE_VALUES} {SMALL} {LISTS}".split()]
    assert sorted(names) == sorted(command.name for command in COMMANDS.values())


@pytest.fixture
def namespace():
    """The tests share their data, because it is large."""
    return NAMESPACE


@pytest.fixture
def collections(ask, kv):
    """Store the large collections, or what an earlier test has removed of them."""
    names = [f"{number:04}{ITEM}" for number in range(ITEMS)]
    kv.mdelete(["target", "missing"])
    if not kv.hash("hash").length():
        kv.hash("hash").update(dict.fromkeys(names, "v"))
    kv.deque("list").extend(names[kv.deque("list").length() :])
    if kv.set("set").length() < ITEMS:
        kv.set("set").update(names)
    if kv.sorted_set("scores").length() < ITEMS:
        kv.sorted_set("scores").update(dict.fromkeys(names, 1))
    if not ask("xlen", "stream"):
        ask.pipeline([["xadd", "stream", f"1-{number}", "f", ITEM] for number in range(ITEMS)])
        ask("xgroup", "create", "stream", "old", 0)
        ask("xreadgroup", "group", "old", "a", "streams", "stream", ">")
    ask("xgroup", "destroy", "stream", "new")
    ask("xgroup", "create", "stream", "new", 0)


@pytest.fixture
def values(ask, kv):
    if not kv.exists("zeros"):
        value = "v" * VALUE_BYTES
        for key in VALUES:
            kv.put(key, value)
        kv.hash("big").put("field", value)
        kv.deque("one").append(value)
        ask("xadd", "entry", "*", "f", value)
        kv.deque("numbers").extend(map(str, range(REPEATS)))
        kv.deque("zeros").extend(["0"] * REPEATS)


@pytest.fixture
def peak_of(ask, monkeypatch):
    """Return a function that sends requests under small limits, and returns the last reply and the peak of memory."""

    def measure(requests):
        monkeypatch.setattr(limits, "REPLY_BYTES", 2 * MIB)
        for name in ("SCRIPT_CALL_BYTES", "POPPED_BYTES"):
            monkeypatch.setattr(limits, name, MIB)
        tracemalloc.start()
        try:
            reply = ask.pipeline(requests)[-1]
            return reply, tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    return measure


FORMS = {
    "alone": lambda request: [request],
    "exec": lambda request: [["multi"], request, ["ping"], ["exec"]],
    "script": lambda request: [["eval", "local reply = redis.call(unpack(ARGV)) return type(reply)", 0, *request]],
}


def cases(text, *, default):
    """Return the parameters for the requests in a table. Only those named in `default` run in the default tier."""
    return [
        pytest.param(request, id=name_of(request), marks=[] if request[0] in default else pytest.mark.extended)
        for request in requests_in(text)
    ]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("words", cases(WHOLE_COLLECTIONS, default=()))
def test_command_on_a_whole_collection_needs_less_memory_than_the_collection(collections, peak_of, words, form):
    _, peak = peak_of(FORMS[form](words))
    assert peak < 24 * MIB


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("words", cases(REPEATED_VALUES, default=("mget", "hmget")))
def test_command_that_asks_for_many_values_is_refused_before_it_has_them(values, peak_of, words, form):
    reply, peak = peak_of(FORMS[form](words))
    assert REFUSAL in repr(reply) or "would exceed" in repr(reply)
    assert peak < 100 * MIB


@pytest.mark.parametrize("words", cases(SINGLE_VALUES, default=("get", "hget")))
def test_exec_that_repeats_a_large_reply_is_refused_before_it_has_them(values, peak_of, words):
    reply, peak = peak_of([["multi"], *[words] * REPEATS, ["exec"]])
    assert REFUSAL in error_of(reply)
    assert peak < 100 * MIB


@pytest.mark.parametrize(
    "words",
    [
        "srandmember members -100",
        "hrandfield fields -100",
        "srandmember letters -10000",
        "eval return(redis.error_reply(string.rep('x',100000))) 0",
    ],
)
def test_exec_that_writes_and_makes_up_long_replies_is_refused_without_effect(ask, monkeypatch, words):
    monkeypatch.setattr(limits, "REPLY_BYTES", MIB)
    ask("sadd", "members", "m" * 1000)
    ask("hset", "fields", "f" * 1000, "v")
    ask("sadd", "letters", "a")
    repeats = 5 if "letters" in words else 20
    reply = ask.pipeline([["multi"], ["set", "unwritten", 1], *[words.split()] * repeats, ["exec"]])[-1]
    assert REFUSAL in error_of(reply)
    assert ask("exists", "unwritten") == 0


def test_exec_that_makes_many_long_strings_stops_at_the_first_that_is_too_much(peak_of):
    reply, peak = peak_of([["multi"], *(["setbit", f"bits:{at}", 8 * 8 * MIB, 1] for at in range(100)), ["exec"]])
    assert "may have at most 64MiB" in error_of(reply)
    assert peak < 200 * MIB


@pytest.mark.parametrize("orders_by_key", [False, True])
@pytest.mark.parametrize("words", ["get small", "getrange small 0 -1", "hget fields a", "lpop items"])
def test_pipeline_gets_all_its_replies_although_they_exceed_the_limit(gateway, kv, monkeypatch, words, orders_by_key):
    monkeypatch.setattr(limits, "REPLY_BYTES", 25_000)
    monkeypatch.setattr(limits, "TURN_S", 600.0)  # the commands are executed together
    gateway.orders_by_key = orders_by_key
    value = b"v" * 10_000
    kv.put("small", value)
    kv.hash("fields").put("a", value)
    kv.deque("items").clear()
    kv.deque("items").extend([value] * 20)
    with RawClient(gateway.port) as client:
        client.socket.sendall(packed(*words.split()) * 20)
        assert [client.read() for _ in range(20)] == [value] * 20


@pytest.mark.parametrize("place", [0, REPEATS])
def test_pipeline_by_key_that_also_writes_does_not_fetch_all_its_values_at_once(gateway, ask, monkeypatch, place):
    monkeypatch.setattr(limits, "REPLY_BYTES", 2 * MIB)
    monkeypatch.setattr(limits, "TURN_S", 600.0)  # the commands are executed together
    gateway.orders_by_key = True
    ask("set", "long", bytes(VALUE_BYTES))
    requests = [packed("strlen", "long")] * REPEATS
    requests.insert(place, packed("srem", "missing", "a"))
    tracemalloc.start()
    try:
        ask.socket.sendall(b"".join(requests))
        assert sum(ask.read() for _ in requests) == REPEATS * VALUE_BYTES
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 100 * MIB


def test_exec_that_is_refused_for_its_replies_writes_nothing(ask, monkeypatch):
    monkeypatch.setattr(limits, "REPLY_BYTES", 2500)
    assert ask("set", "text", "x" * 1000) == OK
    reply = ask.pipeline([["multi"], ["append", "written", "x"], *[["get", "text"]] * 3, ["exec"]])[-1]
    assert error_of(reply).startswith("ERR the zkv gateway " + REFUSAL)
    assert ask("exists", "written") == 0
    assert ask("ping") == Typed("+", b"PONG")


def test_batch_that_has_committed_keeps_the_replies_of_its_other_commands(ask, monkeypatch):
    monkeypatch.setattr(limits, "REPLY_BYTES", 2500)
    requests = [["multi"], ["set", "text", "x" * 1000], ["mget", *["text"] * 3], ["strlen", "text"], ["exec"]]
    stored, repeated, length = ask.pipeline(requests)[-1]
    assert (stored, length) == (OK, 1000)
    assert REFUSAL in error_of(repeated)
