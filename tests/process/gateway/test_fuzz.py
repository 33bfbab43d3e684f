"""Send every command with odd arguments. Each must get one well-formed reply, and none may harm the gateway.

ZKVTEST_SEEDS sets the number of seeds.
"""

import gc
import io
import logging
import os
import random
import re
import select
import socket

import pytest

from tests.process.gateway.grammar import GROUPS, WORDS, random_request
from tests.process.support import eventually
from tests.support.gateway import WAIT_S, Typed, error_of, packed
from zkv.gateway.table import COMMANDS

pytestmark = pytest.mark.process
TEMPLATES = [
    *(template for group in GROUPS.values() for template in group.TEMPLATES),
    "scan <count> [match *] [count <count>] [type string|zset]",
    "hscan|sscan|zscan <key> <count> [match *] [count <count>]",
    "hrandfield <key> [<index> [withvalues]]",
    "zrandmember <key> [<index> [withscores]]",
    "srandmember|spop <key> [<index>]",
    "xadd <key> [maxlen|minid ~ <count> [limit <count>]] * <name> <value>",
    "xsetid <key> <entry> [entriesadded <count>] [maxdeletedid <entry>]",
    "xreadgroup group <group> <consumer> block <count> streams <key> >",
    "xread [count <count>] block <count> streams <key> <id>|$",
    "eval|eval_ro return(KEYS) 1 <key> [<value>]",
    "eval return(redis.call(unpack(ARGV))) 0 get|incr|lpop|hgetall <key>",
    "hello 2|3 [auth default <value>] [setname <name>]",
    "client setinfo lib-name|lib-ver <name>",
    "command getkeys get|mset|eval|zunionstore|xread|lmpop|blmpop [<key>] [streams] <count> [<key> <key>]",
    "command list [filterby pattern|module|aclcat <name>]",
    "sort|sort_ro <key> [by *|*->m|nosort] [get *|*->m|#] [limit <index> <index>] [alpha] [desc] [store <key>]",
    "pfadd <key> [<value> <value>]",
    "pfcount|pfmerge <key> [<key> <key>]",
    "memory usage <key> [samples <count>]",
    "copy <key> <key> [db <count>] [replace]",
]
NUMBERS = [
    *(b"%d" % (sign * 2**bits + step) for bits in (31, 32, 53, 63, 64) for sign in (1, -1) for step in (-1, 0, 1)),
    *b"0 -0 1 -1 2 3 100 -100 0.5 1e-9 1e18 1e308 -1e308 1e309 5e-324 nan -nan inf -inf +inf 0x10 1_0 1e".split(),
    *["٣".encode(), b"9" * 5000, b"0" * 5000, b"0." + b"1" * 5000, b"1e" + b"9" * 5000],
]
TEXTS = [
    *[b"", b" ", b"\0", b"\r\n", b"\xff", b"\xed\xa0\x80", b"\0zkv:ns:", b"%s{0}", b"x" * 1025, b"\xfe" * 70_000],
    *rb"* ? [ [^ [] [z-a] [a- \ ( (( (1 (nan (inf [a - + $ > ~ = 0-0 1- -* 1-2-3 (- #!lua".split(),
    *[b"%d-%d" % (2**64 - 1, 2**64 - 1), b"(%d-%d" % (2**64 - 1, 2**64 - 1), b"%d-*" % 2**64, b"f" * 40],
]
KEYWORDS = sorted({word.encode() for word in re.findall(r"(?<![<\w])[a-z]+", " ".join(TEMPLATES))})
FILLING = [
    ["set", "text", "some text"],
    ["incrby", "number", 2**63 - 1],
    ["set", "float", "1e308"],
    ["rpush", "list", "x", "", b"\xff", "x"],
    ["hset", "hash", "m", 2**63 - 1, "n", "1e308", b"\xff", ""],
    ["sadd", "set", "m", "", b"\xff"],
    ["zadd", "zset", "inf", "m", "-inf", "n", "1e308", "", 0, b"\xff"],
    ["xadd", "stream", "1-1", "m", b"\xff"],
    ["xgroup", "create", "stream", "g", 0],
    ["xadd", "stream", "9-0", "m", "x"],
    ["xreadgroup", "group", "g", "ann", "streams", "stream", ">"],
    ["xadd", "ended", f"{2**64 - 1}-{2**64 - 1}", "m", "x"],
]
KEYS = [*(request[1].encode() for request in FILLING), b"missing", b"object", b"objects", b"fields", b"members", b"log"]
KEYS_OF_GROUP = {
    "strings": [b"text", b"number", b"float"],
    "bitmaps": [b"text", b"number", b"float"],
    "lists": [b"list", b"objects"],
    "hashes": [b"hash", b"fields"],
    "sets": [b"set", b"members"],
    "sorted_sets": [b"zset", b"ranks"],
    "streams": [b"stream", b"ended", b"log"],
}
KEYS_IN_EXAMPLES = {*WORDS["key"], *WORDS["zkey"], b"names", b"floats", b"plain"} - {b"\xff"}
ERROR = re.compile(rb"(ERR|WRONGTYPE|EXECABORT|NOSCRIPT|NOPROTO|NOGROUP|BUSYGROUP) ")
INTERNAL = re.compile(rb"Traceback|[a-z]Error\b|ended with status|sandbox")
MODES = "alone", "pipeline", "multi", "transaction", "script"
"""A plain EXEC is usually an atomic batch. In the mode "transaction", GETSET prevents that."""
SCRIPT = "redis.setresp(%d) return redis.pcall(unpack(ARGV))"


def fill(ask, kv):
    """Store a key of each type, and keys with values that only Python programs can write."""
    ask.pipeline([["flushdb"], *FILLING])
    odd = [None, 1.5, float("nan"), True, 10**30, [1], {"a": 1}, "text"]
    kv.put("object", {"a": [1]})
    kv.deque("objects").extend(odd)
    kv.hash("fields").update({"m": None, "n": [1], "o": float("inf"), 7: "x", 2.5: True, b"plain": 1})
    kv.set("members").update([1, 2.5, b"plain", "m"])
    kv.sorted_set("ranks").update({1: 1, 2.5: 2, b"plain": 2, "m": 2**60})
    kv.stream("log").add_many([*odd, {}, {1: None}, [["a"]]])


def examples_by_command(rng):
    """Return well-formed requests for the commands that have templates."""
    examples = {}
    for template in TEMPLATES * 20:
        request = random_request(rng, [template], invalid=0)
        examples.setdefault(request[0].lower(), []).append(request)
    return examples


def odd_request(rng, command, examples):
    """Return an example with some arguments replaced, or else any arguments in about the right number."""
    words = command.name.encode().split(b"|")
    keys = rng.choice([KEYS, *[KEYS_OF_GROUP.get(command.group, KEYS)] * 2])

    def odd_word():
        return rng.choice(rng.choice([NUMBERS, NUMBERS, TEXTS, TEXTS, KEYWORDS, keys]))

    fitting = [request for request in examples.get(words[0], ()) if request[: len(words)] == words]
    if fitting and rng.random() < 0.85:
        arguments = rng.choice(fitting)[len(words) :]
        arguments = [rng.choice(keys) if word in KEYS_IN_EXAMPLES else word for word in arguments]
        for _ in range(rng.choice([0, 1, 1, 1, 2]) if arguments else 0):
            at = rng.randrange(len(arguments))
            arguments[at] = rng.choice(NUMBERS) if arguments[at][-1:].isdigit() and rng.random() < 0.7 else odd_word()
        return words + arguments
    length = rng.randint(command.least, command.most or command.least + 4) + rng.choice([-1, 1, *[0] * 10])
    arguments = [odd_word() for _ in range(length - len(words))]
    if arguments and command.keys[0] and rng.random() < 0.8:
        arguments[0] = rng.choice(keys)
    return words + arguments


def read_strictly(stream, protocol):
    """Read one reply, and check its form and its errors."""
    line = stream.readline()
    assert re.fullmatch(rb"[-+:$*][^\r\n]*\r\n" if protocol == 2 else rb"[-+:$*_,#=~>%][^\r\n]*\r\n", line), line
    kind, text = line[:1], line[1:-2]
    if kind == b"-":
        assert ERROR.match(text), text
        assert not INTERNAL.search(text), text
    elif kind == b":":
        assert -(2**63) <= int(text) < 2**63
    elif kind == b",":
        float(text)
    elif kind in b"$=" and text != b"-1":
        assert stream.read(int(text) + 2)[int(text) :] == b"\r\n"
    elif kind in b"*~>%":
        for _ in range(int(text) * (2 if kind == b"%" else 1)):
            read_strictly(stream, protocol)


def count_replies(gateway, requests, protocol, may_block):
    """Send requests on a new connection. Return the number of replies, or None if the last request has blocked."""
    with socket.create_connection(("127.0.0.1", gateway.port), WAIT_S) as client, client.makefile("rb") as stream:
        client.sendall(packed("hello", protocol))
        read_strictly(stream, protocol)
        client.sendall(b"".join(packed(*request) for request in requests))

        def is_blocked():
            return any(session.is_blocked for session in gateway.sessions())

        if may_block:
            eventually(lambda: select.select([client], [], [], 0.005)[0] or is_blocked(), "a reply or a wait")
            may_block = not select.select([client], [], [], 0)[0]
        client.shutdown(socket.SHUT_WR)
        replies, count = io.BytesIO(data := stream.read()), 0
    if requests[0][0] in (b"hello", b"reset") or [b"reset"] in requests:
        protocol = 3  # either may apply
    while replies.tell() < len(data):
        read_strictly(replies, protocol)
        count += 1
    return None if may_block and not count else count


def check(gateway, command, request, mode, protocol):
    requests = {
        "alone": [request],
        "pipeline": [request] * 3,
        "multi": [[b"multi"], request, [b"exec"]],
        "transaction": [[b"multi"], [b"getset", b"other", b"x"], request, request, [b"exec"]],
        "script": [[b"eval", SCRIPT % protocol, 0, *request]],
    }[mode]
    may_block = mode in ("alone", "pipeline") and ("blocking" in command.flags or command.name == "xread")
    is_last = may_block or (command.name == "quit" and mode != "script")  # input after QUIT may reset the connection
    requests = requests[: requests.index(request) + 1] if is_last else requests
    count = count_replies(gateway, requests, protocol, may_block)
    if command.name.endswith("subscribe") and mode in ("alone", "pipeline"):
        assert count in (len(requests), len(requests) * max(1, len(request) - 1))
    else:
        assert count in (len(requests), None)


@pytest.mark.parametrize("words", ["watch a KEY", "lmpop 2 a KEY left", "bzpopmin a KEY 0"])
def test_invalid_key_after_a_valid_one_leaves_no_call_unawaited(ask, words):
    """Python warns of such a call when it is collected, and a warning fails the test."""
    assert error_of(ask(*words.replace("KEY", "x" * 70_000).split())).startswith("ERR")
    gc.collect()


@pytest.mark.parametrize("seed", range(int(os.environ.get("ZKVTEST_SEEDS", "1"))))
def test_every_command_gets_one_well_formed_reply(gateway, ask, kv, caplog, seed):
    rng = random.Random(seed)
    examples = examples_by_command(rng)
    for number, command in enumerate(rng.sample(sorted(COMMANDS.values()), len(COMMANDS))):
        if number % 15 == 0:
            fill(ask, kv)
        gateway.orders_by_key = rng.random() < 0.5
        for mode in MODES:
            request, protocol = odd_request(rng, command, examples), rng.choice([2, 3])
            try:
                check(gateway, command, request, mode, protocol)
                assert [record for record in caplog.records if record.levelno >= logging.ERROR] == []
                assert ask("ping") == Typed("+", b"PONG")
            except Exception as error:
                error.add_note(f"{mode}, RESP{protocol}: {[word[:50] for word in request]}")
                raise
