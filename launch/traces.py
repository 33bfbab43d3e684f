"""Run example sessions against real clusters, and print each command with its output.

`python launch/traces.py [NAME …]` runs the named traces, or all of them. They run one after another in one temporary
home directory, so each trace resizes the cluster of the one before, and finds its keys. Each expectation is checked and
printed as a comment. The exit status is 1 if a check fails. The expected time and the progress go to standard error.

With `--spinners 24`, the traces run beside 24 processes that only use the processor, as on an overloaded machine.
"""

from __future__ import annotations

import argparse
import os
import shlex
import site
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
MODULES = {"zkv": "zkv.cli.main", "zkv-client": "zkv.cli.client"}
LAUNCH = "launch/launch.py"
TIMEOUT_S = 900.0
"""Ends a command that hangs. Beside 24 spinners, a start that moves all shards gets a twenty-fifth of the machine."""
KEPT_SETTINGS = ("ZKV_DEAD_MS",)
"""On a busy machine, a higher value prevents failovers that a trace does not expect."""

SPINNER = "import os, sys\nparent = int(sys.argv[1])\nwhile os.getppid() == parent: sum(range(10_000))"
"""A program that keeps a processor busy until its parent has exited."""


class Unexpected(Exception):
    """A command or a check failed."""


class Shell:
    """Runs commands with a private home directory, so that they find only the cluster started here."""

    def __init__(self, home: str) -> None:
        self._environment = {
            name: value for name, value in os.environ.items() if name in KEPT_SETTINGS or not name.startswith("ZKV_")
        }
        self._environment["PYTHONPATH"] = os.pathsep.join(
            path for path in (str(ROOT), os.environ.get("PYTHONPATH", "")) if path
        )
        # Any free port will do, because the user's own cluster may have the default one.
        self._environment |= {"HOME": home, "PYTHONUSERBASE": site.getuserbase(), "ZKV_PORT": "0"}
        self.latest: dict[str, str] = {}
        """The latest value of each key that any trace has written."""
        self.uses_flags = False
        """Whether `put` and `get` are spelled `zkv-client --put KEY --val VALUE` and `zkv-client --get KEY`."""

    def run(self, line: str) -> str:
        """Run one command, print it and its output, and return the output. Raises Unexpected unless it succeeds."""
        print(f"$ {line}", flush=True)
        done = self._execute(line)
        print(done.stdout, end="", flush=True)
        if done.returncode != 0:
            raise Unexpected(f"`{line}` exited with status {done.returncode}")
        return done.stdout

    def _execute(self, line: str) -> subprocess.CompletedProcess[str]:
        program, *arguments = shlex.split(line)
        if program == LAUNCH:
            script = [str(ROOT / LAUNCH)]
        else:  # the command may not be on the PATH, and `python -m zkv` would print that name in its hints
            script = ["-P", "-c", f"from {MODULES[program]} import main; main(prog_name={program!r})"]
        return subprocess.run(
            [sys.executable, *script, *arguments],
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )

    def start(self, nodes: int, replicas: int) -> None:
        """Start the cluster that the following commands use, and check the keys of the earlier traces."""
        self.run(f"{LAUNCH} --nodes {nodes} --rep {replicas} --detach")
        if self.latest:
            kept = {key: value for key, (value, _) in self.get(*self.latest).items()}
            check(kept == self.latest, "the keys of the earlier traces have kept their values")

    def wait_until_healthy(self) -> None:
        """Wait until every key has all its replicas."""
        print("$ until zkv admin ready > /dev/null 2>&1; do sleep 1; done", flush=True)
        deadline_s = time.monotonic() + TIMEOUT_S
        while self._execute("zkv admin ready").returncode:
            check(time.monotonic() < deadline_s, "the cluster becomes healthy", quiet=True)
            time.sleep(1)

    def put(self, key: str, value: str) -> str:
        """Put a key, and return the server that acknowledged it."""
        line = f"zkv-client --put {key} --val {value}" if self.uses_flags else f"zkv-client put {key} {value}"
        answer = self.run(line).strip()
        word, _, server = answer.partition(", ")
        check(word == "OK" and server.startswith("server"), f"put {key} is acknowledged", quiet=True)
        self.latest[key] = value
        return server

    def put_all(self, values: dict[str, str]) -> None:
        """Put several keys with one command."""
        self.run("zkv-client mput " + " ".join(f"{key}={value}" for key, value in values.items()))
        self.latest |= values

    def get(self, *keys: str) -> dict[str, tuple[str, str]]:
        """Get one or several keys, and return {key: (value, the server that replied)}."""
        get = "zkv-client --get" if self.uses_flags else "zkv-client get"
        lines = self.run(f"{get if len(keys) == 1 else 'zkv-client mget'} {' '.join(keys)}").splitlines()
        answers = {}
        for line in lines:
            key, value, server = line.split(", ")
            answers[key] = (value, server)
        check(list(answers) == list(keys), f"{len(keys)} keys are read", quiet=True)
        return answers

    def close(self) -> None:
        """Stop the processes that a failed or interrupted trace has left."""
        self._execute(f"{LAUNCH} stop")


def check(holds: bool, what: str, *, quiet: bool = False) -> None:
    """Print what was checked, or raise Unexpected."""
    if not holds:
        raise Unexpected(f"check failed: {what}")
    if not quiet:
        print(f"# {what}", flush=True)


def check_values(answers: dict[str, tuple[str, str]], latest: dict[str, str], dead: Iterable[str] = ()) -> None:
    """Check that every key has its latest value, and that none was read from a dead server."""
    values = {key: value for key, (value, _) in answers.items()}
    check(values == {key: latest[key] for key in answers}, "every key has its latest value")
    for name in dead:
        check(all(server != name for _, server in answers.values()), f"no key was read from {name}")


def same_trace(shell: Shell) -> tuple[dict[str, str], dict[str, str]]:
    """Put, get and overwrite keys. Return, by key, the server of its last put and the server of its last get."""
    put_by = {"key1": shell.put("key1", "value1")}
    got = shell.get("key1")["key1"]
    check(got == ("value1", put_by["key1"]), "key1 holds value1, read from the server that acknowledged it")
    put_by["key1"] = shell.put("key1", "value2")
    put_by["key2"] = shell.put("key2", "value3")
    put_by["key3"] = shell.put("key3", "value4")
    got_by = {}
    for key, value in (("key1", "value2"), ("key2", "value3"), ("key3", "value4")):
        got = shell.get(key)[key]
        check(got[0] == value, f"{key} holds {value}")
        got_by[key] = got[1]
    return put_by, got_by


def one_node(shell: Shell) -> None:
    """One node, one replica: a put overwrites the previous value, and all keys are on the same server."""
    shell.uses_flags = True
    shell.start(1, 1)
    put_by, got_by = same_trace(shell)
    check({*put_by.values(), *got_by.values()} == {"server1"}, "all keys are on server1")
    shell.uses_flags = False


def five_nodes(shell: Shell) -> None:
    """Five nodes, three replicas: keys are spread over the servers, and each key stays on its server."""
    shell.start(5, 3)
    put_by, got_by = same_trace(shell)
    put_by |= {f"key{number}": shell.put(f"key{number}", f"value{number + 1}") for number in range(4, 15)}
    got_by = {key: server for key, (_, server) in shell.get(*put_by).items()} | got_by
    check(put_by == got_by, "the server of a key is the same in put and get")
    check(len(set(put_by.values())) >= 3, f"{len(put_by)} keys are spread over at least three servers")


def three_nodes(shell: Shell) -> None:
    """Three nodes, two replicas: a server that holds at least three keys is killed."""
    shell.start(3, 2)
    server_of = {f"key{number}": shell.put(f"key{number}", f"new{number}") for number in range(1, 8)}
    victim, keys = Counter(server_of.values()).most_common(1)[0]
    check(keys >= 3, f"at least three of these keys are on {victim}")
    shell.run(f"{LAUNCH} kill {victim}")
    check_values({key: shell.get(key)[key] for key in server_of}, shell.latest, [victim])


def _two_busiest(shell: Shell) -> list[str]:
    """Read all keys, and return the two servers that serve most of them."""
    answers = shell.get(*shell.latest)
    check_values(answers, shell.latest)
    return [name for name, _ in Counter(sorted(server for _, server in answers.values())).most_common(2)]


def _overwrite_all(shell: Shell, dead: list[str]) -> None:
    shell.put_all({key: f"last{key.removeprefix('key')}" for key in shell.latest})
    check_values(shell.get(*shell.latest), shell.latest, dead)
    check(len(shell.latest) == 20, "all 20 keys were overwritten")


def seven_nodes_in_turn(shell: Shell) -> None:
    """Seven nodes, three replicas: two servers are killed, one after the other."""
    shell.start(7, 3)
    server_of = {f"key{number}": shell.put(f"key{number}", f"value{number}") for number in range(1, 21)}
    check(len(set(server_of.values())) >= 4, "20 keys are spread over at least four servers")
    for number in (3, 11, 20):
        key = f"key{number}"
        check(shell.put(key, f"again{number}") == server_of[key], f"{key} is overwritten on the same server")
    victims = _two_busiest(shell)
    for number, victim in enumerate(victims, start=1):
        shell.run(f"{LAUNCH} kill {victim}")
        check_values(shell.get(*shell.latest), shell.latest, victims[:number])
    _overwrite_all(shell, victims)


def seven_nodes_at_once(shell: Shell) -> None:
    """Seven nodes, three replicas: two servers are killed simultaneously."""
    shell.start(7, 3)
    shell.wait_until_healthy()  # the last trace may have stopped before it had replaced its lost replicas
    shell.put_all({f"key{number}": f"value{number}" for number in range(1, 21)})
    victims = _two_busiest(shell)
    shell.run(f"{LAUNCH} kill {' '.join(victims)}")
    check_values(shell.get(*shell.latest), shell.latest, victims)
    _overwrite_all(shell, victims)


TRACES: dict[str, Callable[[Shell], None]] = {
    "one-node": one_node,
    "five-nodes": five_nodes,
    "three-nodes": three_nodes,
    "seven-nodes-in-turn": seven_nodes_in_turn,
    "seven-nodes-at-once": seven_nodes_at_once,
}
EXPECTED_S = {"one-node": 5, "five-nodes": 15, "three-nodes": 10, "seven-nodes-in-turn": 20, "seven-nodes-at-once": 10}
"""About how long each trace takes on two idle cores."""


@contextmanager
def spinning(count: int) -> Iterator[None]:
    """Run `count` spinners. Each has its own session, so that Linux gives it as much time as a whole cluster."""
    with ExitStack() as stack:
        for _ in range(count):
            spinner = subprocess.Popen([sys.executable, "-S", "-c", SPINNER, str(os.getpid())], start_new_session=True)
            stack.callback(spinner.wait)
            stack.callback(spinner.kill)
        yield


def play(shell: Shell, name: str) -> bool:
    """Run one trace, and return whether all its checks passed."""
    trace = TRACES[name]
    print(f"## {name}: {(trace.__doc__ or '').splitlines()[0]}", flush=True)
    try:
        trace(shell)
        shell.run(f"{LAUNCH} stop")
    except (Unexpected, subprocess.TimeoutExpired) as error:
        print(f"! {error}", flush=True)
        return False
    return True


def main() -> int:
    """Run the traces named on the command line, or all."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"which traces to run: {', '.join(TRACES)}")
    parser.add_argument("--spinners", type=int, default=0, metavar="N", help="run beside N busy processes")
    options = parser.parse_args()
    names = options.names
    for name in names:
        if name not in TRACES:
            parser.error(f"unknown trace {name!r}: choose from {', '.join(TRACES)}")
    names = names or list(TRACES)
    print(f"This takes about {sum(EXPECTED_S[name] for name in names)} seconds on two idle cores.", file=sys.stderr)
    with (
        tempfile.TemporaryDirectory(prefix="zkv-trace-") as home,
        closing(Shell(home)) as shell,
        spinning(options.spinners),
    ):
        for number, name in enumerate(names):
            if number:
                print(flush=True)
            left_s = sum(EXPECTED_S[later] for later in names[number:])
            print(f"[trace {number + 1} of {len(names)}, about {left_s} seconds left]", file=sys.stderr)
            if not play(shell, name):
                return 1
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
