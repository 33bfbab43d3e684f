"""Runs commands against a small cluster, and records their exit codes and JSON fields for the interface snapshot."""

import asyncio
import os
import re
import shlex
import socket
import threading
import time
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlsplit

from click.testing import CliRunner

from tests.compat.support import WAIT_S, parse_json
from tests.support.cli_runner import separate_stderr

COMMANDS = """
zkv-client put key value --json
zkv-client put key value --if-absent --json
zkv-client put number 18446744073709551615 --type int --ttl 1000 --json
zkv-client put number text --type int --json
zkv-client get key --json
zkv-client get absent --json
zkv-client exists key --json
zkv-client exists absent --json
zkv-client getset key other --json
zkv-client getset new other --json
zkv-client cas key value --version 1 --json
zkv-client incr counter --json
zkv-client incr key --json
zkv-client incr number --json
zkv-client append key more --json
zkv-client touch key --ttl 1000 --json
zkv-client touch absent --ttl 1000 --json
zkv-client ttl key --json
zkv-client ttl absent --json
zkv-client persist key --json
zkv-client mput a=1 b=2 --json
zkv-client mget a absent --json
zkv-client mdelete a b --json
zkv-client keys key --json
zkv-client scan key --json
zkv-client count key --json
zkv-client wait key --json
zkv-client wait absent --timeout 1 --json
zkv-client watch changing --count 1 --json
zkv-client lock free --json -- true
zkv-client lock free --json -- sh -c 'exit 9'
zkv-client lock held --wait 0 --json -- true
zkv-client lock {long} --json -- true
zkv-client put {long} value --json
zkv-client delete new --json
zkv-client get key --manager {closed} --timeout 0.2 --json
zkv-client put key value --manager {closed} --timeout 0.2 --json
zkv-client get
zkv-admin status --json
zkv-admin map --json
zkv-admin events --json
zkv-admin advise --json
zkv-admin rebalance --dry-run --json
zkv-admin ready
zkv-admin slow --json
zkv-admin top --json
zkv-admin dump backup.zkv --json
zkv-admin load backup.zkv --dry-run --json
zkv-admin load backup.zkv --yes --json
zkv-admin load absent.zkv --yes
zkv-admin drain absent
zkv-admin status --manager {closed} --timeout 0.2
zkv-admin secret new cluster.secret
zkv-admin secret text absent.secret
zkv-admin status --secret absent.secret
zkv-client flush key --yes --json
zkv-bench --operations 20 --keys 10 --json
zkv-manager --replicas 0
zkv-node --name server9 --weight -1
zkv-gateway --bind 6379
zkv-launch status --json
zkv-launch status --run-dir absent
zkv-launch start --port 0
zkv-launch kill absent
zkv-launch add --wait
zkv-admin drain server3 --json
zkv --version
zkv absent
zkv completion bash
zkv --json put greeting hello
zkv get greeting --json
zkv get greeting --namespace shop --json
zkv client get greeting --raw
zkv incr visits --ttl 1000 --json
zkv put --tuple "('events', 1)" first --json
zkv get --tuple "('events', 1)" --json
zkv get --tuple "('events', None)" --json
zkv range events --json
zkv range events --start 2 --json
zkv keys --tuple "('events',)" --json
zkv get fields --json
zkv scan fields --json
zkv kind fields --json
zkv put greeting hello --keep-ttl --json
zkv hash put cart lamp 1 --type int --json
zkv hash put cart lamp 1 --if-absent --json
zkv hash incr cart lamp --json
zkv hash get cart lamp --json
zkv hash get cart absent --json
zkv hash list cart --json
zkv hash length cart --json
zkv hash delete cart lamp --json
zkv deque append todo a b --json
zkv deque get todo 0 --json
zkv deque index todo b --json
zkv deque trim todo 1 --json
zkv deque pop todo --json
zkv deque pop todo --json --left
zkv set add tags sale --json
zkv set contains tags sale --json
zkv set pop tags --json
zkv sorted-set add board ada 1 --json
zkv sorted-set rank board ada --json
zkv sorted-set range board --json
zkv sorted-set pop board --json
zkv stream add log a b --json
zkv stream read log --json
zkv stream follow log --from-start --limit 1 --json
zkv stream trim log --maxlen 1 --json
zkv stream follow log --after 1-0 --json
zkv stream length log --json
zkv export keys.jsonl --prefix fields --json
zkv export --prefix greeting --json
zkv export keys.csv
zkv import keys.jsonl --dry-run --json
zkv import keys.jsonl --json
zkv import keys.jsonl --if-absent --json
zkv import absent.jsonl --json
zkv admin backup --backup-dir backups --json
zkv admin backup --backup-dir backup.zkv --json
zkv admin backup --forget --json
zkv admin verify backup.zkv --json
zkv admin verify keys.jsonl --json
zkv admin verify absent
zkv admin recover backup.zkv
zkv admin reshard dump successor --shards 2 --json
zkv admin reshard load successor --json
zkv queue put mail hello --json
zkv queue --json
zkv queue counts mail --json
zkv queue counts absent --json
zkv queue jobs mail --json
zkv queue dead mail --json
zkv queue revive mail --all --json
zkv queue revive mail absent --json
zkv queue put mail hello --id named --json
zkv queue show mail named --json
zkv queue cancel mail named --json
zkv admin namespace set shop --quota 1MiB --eviction lru --json
zkv admin namespace set shop --quota 1 --json
zkv admin namespace list --json
zkv launch upgrade --json
zkv scratch --detach
zkv status
"""
COMMANDS_WITH_SECRET = """
zkv admin user add shop --write shop --output shop.secret --json
zkv admin user add shop --output other.secret --json
zkv admin user grant shop --read catalog --json
zkv admin user revoke shop --read catalog --json
zkv admin user list --json
zkv admin user show shop --json
zkv admin user show absent --json
zkv admin user export shop --output shop.secret --json
zkv put cart lamp --namespace shop --secret shop.secret --json
zkv put cart lamp --namespace catalog --secret shop.secret --json
zkv admin secret shared off --json
zkv admin user remove shop --json
zkv worker absent:send --queue mail
zkv worker builtins:id --queue mail --burst
"""
"""`zkv worker` comes last, because it leaves SIGTERM ignored, which a server that starts later would inherit."""
LONG_KEY = "k" * 100_000
FAILING_CALLS = {
    "put of a key that is too long": lambda kv: kv.put(LONG_KEY, 1),
    "put of a value that is too large": lambda kv: kv.put("large", bytes(16 * 2**20 + 1)),
    "put of an unsupported type": lambda kv: kv.put("object", object()),
    "put with a negative TTL": lambda kv: kv.put("key", 1, ttl_s=-1),
    "get of a key that is no string": lambda kv: kv.get(1),
    "incr of a string": lambda kv: (kv.put("text", "a"), kv.incr("text")),
    "incr beyond 64 bits": lambda kv: (kv.put("highest", 2**64 - 1), kv.incr("highest")),
    "acquire of a held lock": lambda kv: kv.lock("held").acquire(0),
}


def put_if_absent_atomically(kv):
    with kv.pipeline(atomic=True) as pipeline:
        pipeline.put("discarded", 1)
        pipeline.put("text", 1, if_absent=True)


FAILING_CALLS_WITH_COLLECTIONS = {
    "get of a hash": lambda kv: kv.get("fields"),
    "append to a deque that is a hash": lambda kv: kv.deque("fields").append(1),
    "put of a tuple key with None": lambda kv: kv.put(("events", None), 1),
    "incr of a string in a transaction": lambda kv: kv.transact(lambda tx: tx.incr("text")),
    "transaction with too many keys": lambda kv: kv.transact(lambda tx: tx.mget([str(n) for n in range(300_000)])),
    "waiting pop in a transaction": lambda kv: kv.transact(lambda tx: tx.deque("absent").pop(timeout_s=1)),
    "use of a transaction that has ended": lambda kv: kv.transact(lambda tx: tx).get("key"),
    "atomic pipeline with an unmet condition": put_if_absent_atomically,
}


def fields_of(value, path, found):
    """Add the path and the JSON type of everything in `value` to `found`. Keys that are data become `*`."""
    kind = "number" if type(value) in (int, float) else type(value).__name__
    types = found.setdefault(path, {"types": []})["types"]
    if value is not None:
        types[:] = sorted({*types, kind})
    if isinstance(value, dict):
        for key, inner in value.items():
            fields_of(inner, f"{path}.{'*' if re.fullmatch(r'(server)?[0-9]+', key) else key}", found)
    elif isinstance(value, list | tuple):
        for inner in value:
            fields_of(inner, f"{path}[]", found)


def waiting_when_connected():
    """Make `Client.wait` connect first. With its short timeout, a stalled manager would change the exit code."""
    from zkv import Client

    def wait(self, *arguments, real=Client.wait, **options):
        self.exists("key", timeout_s=WAIT_S)
        return real(self, *arguments, **options)

    return patch.object(Client, "wait", wait)


class Probe(ExitStack):
    """A cluster in the working directory, and the commands by name."""

    def __init__(self, commands):
        super().__init__()
        self.commands = commands

    def __enter__(self):
        from zkv import LocalCluster

        # Long timeouts keep a busy machine from causing a failover, which would change the output.
        timing = {"suspect_ms": 10_000, "dead_ms": 20_000}
        services = {name: True for name in ("web", "gateway") if f"zkv-{name}" in self.commands}
        run_dir = Path("run").absolute()
        self.cluster = self.enter_context(LocalCluster(2, 2, shards=8, run_dir=run_dir, **timing, **services))
        self.kv = self.enter_context(self.cluster.client())
        os.environ.update(ZKV_MANAGER=self.cluster.manager, ZKV_RUN_DIR=str(self.cluster.run_dir))
        return self

    def objects(self):
        """Return the objects that public methods return, each with the expression that makes it."""
        from zkv import AsyncClient

        def made_by(name, kv):
            yield f"{name}()", kv
            yield f"{name}.pipeline()", kv.pipeline()
            yield f"{name}.pipeline().get()", kv.pipeline().get("key")
            for method in ("lock", "scan", "watch", "queue", "mirror", "hash", "deque", "sorted_set"):
                if hasattr(kv, method):
                    yield f"{name}.{method}()", getattr(kv, method)("name")
            if hasattr(kv, "ephemeral"):
                yield f"{name}.ephemeral()", kv.ephemeral("name", 1)
                yield f"{name}.pipeline(atomic=True)", kv.pipeline(atomic=True)

        def made_by_transaction(tx):
            name, methods = type(tx).__name__, ("hash", "deque", "sorted_set", "queue")
            return [(f"{name}()", tx), *((f"{name}.{method}()", getattr(tx, method)("name")) for method in methods)]

        async def made_by_async_transaction(tx):
            return made_by_transaction(tx)

        async def made_by_async_client():
            async with AsyncClient(self.cluster.manager) as kv:
                found = list(made_by("AsyncClient", kv))
                if hasattr(kv, "transact"):
                    found += await kv.transact(made_by_async_transaction)
                return found

        found = [("LocalCluster()", self.cluster), *made_by("Client", self.kv), *asyncio.run(made_by_async_client())]
        if hasattr(self.kv, "queue"):
            queue = self.kv.queue("name")
            queue.put(1)
            found += [("Client.queue().take()", queue.take()), ("Client.cached()()", self.kv.cached(1, name="f")(abs))]
        if hasattr(self.kv, "transact"):
            found += self.kv.transact(made_by_transaction)
        return found

    @contextmanager
    def writing(self, key):
        """Keep writing the key during the block, so that a watch has something to print."""
        stop = threading.Event()

        def write():
            with self.cluster.client(timeout_s=WAIT_S) as kv:
                while not stop.wait(0.05):
                    kv.put(key, 1)

        thread = threading.Thread(target=write)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def metrics(self):
        """Return the name and type of each Prometheus metric, once the dashboard has heard from the nodes."""
        if "zkv-web" not in self.commands:
            return {}
        deadline_s, text = time.monotonic() + WAIT_S, ""
        while "server2" not in text:
            assert time.monotonic() < deadline_s, text
            time.sleep(0.05)
            with closing(HTTPConnection(urlsplit(self.cluster.dashboard).netloc, timeout=WAIT_S)) as connection:
                connection.request("GET", "/metrics")
                text = connection.getresponse().read().decode()
        return {f"metric {name}": {"type": kind} for name, kind in re.findall(r"# TYPE (zkv_\w+) (\w+)", text)}

    def exceptions(self):
        """Return the classes by which a program can catch the error of each failing call."""
        import zkv

        calls = FAILING_CALLS | (FAILING_CALLS_WITH_COLLECTIONS if hasattr(self.kv, "transact") else {})
        for name, call in calls.items():
            try:
                call(self.kv)
            except zkv.ZkvError as error:
                classes = [cls for cls in type(error).__mro__[:-3] if not cls.__name__.startswith("_")]
                yield f"error of {name}", {"bases": sorted(cls.__name__ for cls in classes)}

    def run(self):
        """Return the exit codes and JSON fields of the commands, and the fields of dictionaries that methods return."""
        found = {}
        self.kv.lock("held", 1000).acquire()
        fields_of(self.cluster.status(), "json LocalCluster.status() ", found)
        fields_of(self.cluster.wait_healthy(), "json LocalCluster.wait_healthy() ", found)
        fields_of(self.kv.stats(), "json Client.stats() ", found)
        if hasattr(self.kv, "transact"):
            self.kv.hash("fields")["name"] = "value"
            fields_of(self.kv.queue("name").counts(), "json Client.queue().counts() ", found)
        found |= self.metrics()
        found |= self.exceptions()
        separate_stderr()
        with socket.socket() as closed, self.writing("changing"), waiting_when_connected():
            closed.bind(("127.0.0.1", 0))  # reserves a port on which nothing listens
            self._run_lines(COMMANDS, found, closed=f"tcp://127.0.0.1:{closed.getsockname()[1]}", long=LONG_KEY)
        if hasattr(self.cluster, "add_user"):
            with (
                type(self.cluster)(1, shards=4, secure=True, suspect_ms=10_000, dead_ms=20_000) as secured,
                patch.dict(os.environ, ZKV_MANAGER=secured.manager, ZKV_SECRET_FILE=secured.secret),
            ):
                self._run_lines(COMMANDS_WITH_SECRET, found)
        return found

    def _run_lines(self, lines, found, **fields):
        for line in lines.strip().splitlines():
            name, *arguments = shlex.split(line.format(**fields))
            if name not in self.commands:
                continue
            result = CliRunner().invoke(self.commands[name], arguments, catch_exceptions=False)
            if "no such" in result.stderr.lower() and "Usage:" in result.stderr and arguments != ["absent"]:
                continue  # this version does not have the command or flag
            found[f"exit {line}"] = {"status": result.exit_code}
            for document in parse_json(result.stdout) if "--json" in arguments else ():
                fields_of(document, f"json {line} ", found)
