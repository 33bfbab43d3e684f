"""Every experiment says beforehand how long it takes, and then shows its progress on standard error."""

import ast
import importlib
import re
import signal
import subprocess
import sys
from contextlib import contextmanager

import click
import pytest
from click.testing import CliRunner

from experiments.shared import progress
from experiments.shared.record import ROOT
from tests.process.support import environment

UNANNOUNCED = {
    "bench.py": "announces the sum of its steps",
    "benchmarks_page.py": "writes a document",
    "report.py": "writes a document",
    "notebooks/": "write documents",
    "gateway/run.py": "takes as long as the user's command",
    "gateway/jobs/": "are started by experiments",
    "failures/forwarder.py": "is started by experiments",
    "memory/timed_node.py": "is started by experiments",
    "memory/watched_node.py": "is started by experiments",
    "shared/slow_sync.py": "is started by an experiment",
    "shared/ticker.py": "is started by experiments",
    "speed/release_worker.py": "is started by an experiment",
    "speed/surveyed/redis_bulk.py": "is started by an experiment",
}
FILES = {path.relative_to(ROOT / "experiments").as_posix(): path for path in (ROOT / "experiments").rglob("*.py")}
SCRIPTS = sorted(
    name for name, path in FILES.items() if "__main__" in path.read_text() and not name.startswith(tuple(UNANNOUNCED))
)
WAITING_SCRIPT = """
import signal, sys, threading
import click
from experiments.shared import progress
progress.INTERVAL_S = 0.05
signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits an ignored SIGINT

@click.command()
@progress.announced(120)
def main():
    for _ in progress.steps("side", ["zkv"]):
        with progress.progress("filling", "keys") as show:
            show(1000, 3000)
            sys.stdin.readline()
    print(threading.active_count())

main()
"""


@pytest.mark.parametrize("name", SCRIPTS)
def test_script_announces_its_time(name):
    functions = [node for node in ast.parse(FILES[name].read_text()).body if isinstance(node, ast.FunctionDef)]
    (main,) = (function for function in functions if function.name == "main")
    assert ast.unparse(main.decorator_list[-1]).startswith("announced("), "see experiments/shared/progress.py"


def test_no_experiment_draws_a_progress_bar():
    """The bar's thread would disturb the measurement, and the ticker's lines would break the bar."""
    assert [name for name, path in FILES.items() if "zkv.cli.common.live" in path.read_text()] == []


def announcement(command, arguments, monkeypatch):
    """Return what a command prints before its work begins, and the time that it gives to the ticker."""
    given = []

    def stop(expected_s):
        given.append(expected_s)
        raise click.exceptions.Exit

    monkeypatch.setattr(progress, "_ticking", stop)
    done = CliRunner().invoke(command, arguments, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.output, given[0]


@pytest.mark.parametrize(
    ("script", "arguments", "words"),
    [
        ("speed.throughput", "--quick", "about a minute on"),
        ("speed.throughput", "", "about 11 minutes"),
        ("speed.throughput", "--client batched --runs 30", "about 10 minutes"),
        ("elasticity.balance", "", "about 15 seconds"),
        ("elasticity.balance", "--quick", "about 5 seconds"),
        ("latency.stress", "", "about a minute on"),
        ("latency.stress", "--duration 1h", "about 60 minutes"),
        ("latency.stress", "--duration 1h --quick", "about 10 seconds"),
        ("latency.idle", "--gets 0 --seconds 10", "about 25 seconds"),
        ("soak.prove", "--minutes 60", "about 60 minutes"),
        ("soak.prove", "--seeds 1000", "about 47 minutes"),
    ],
)
def test_computed_time_follows_the_options(script, arguments, words, monkeypatch):
    main = importlib.import_module(f"experiments.{script}").main
    assert words in announcement(main, arguments.split(), monkeypatch)[0]


@click.command(params=[click.Option(["--record"], is_flag=True, expose_value=False)])
@click.argument("commit")
@click.option("--rounds", default=3)
@progress.announced(120)
def fixed(commit, rounds):
    click.echo("result")


@pytest.mark.parametrize(("arguments", "expected_s"), [("main", 120), ("main --record", 120), ("main --rounds 9", 0)])
def test_fixed_time_is_promised_only_for_the_default_options(arguments, expected_s, monkeypatch):
    output, given_s = announcement(fixed, arguments.split(), monkeypatch)
    assert "2 minutes" in output
    assert ("default options" in output) == (expected_s == 0)
    assert given_s == expected_s


def test_time_from_bench_replaces_that_of_the_script(monkeypatch):
    monkeypatch.setenv(progress.EXPECTED_VARIABLE, "300")
    assert announcement(fixed, ["main", "--rounds", "9"], monkeypatch)[1] == 300


@contextmanager
def ticking_script():
    """Yield a script whose ticker has printed its status, and which waits for a line of input."""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [sys.executable, "-c", WAITING_SCRIPT]
    with subprocess.Popen(command, cwd=ROOT, env=environment(), text=True, **pipes) as process:
        assert "2 minutes" in process.stderr.readline()
        for line in process.stderr:
            assert re.fullmatch(r"\[\d+:\d\d of about 2:00\] [ -~]+\n", line)
            if line.endswith("side 1 of 1: zkv; filling: 1,000 of 3,000 keys\n"):
                break
        yield process


@pytest.mark.process
def test_progress_is_printed_while_the_script_is_blocked_and_needs_no_thread():
    with ticking_script() as process:
        output, _ = process.communicate("\n", timeout=60)
    assert (process.returncode, output) == (0, "1\n")


@pytest.mark.process
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_ticker_ends_with_its_script(number):
    with ticking_script() as process:
        process.send_signal(number)
        process.wait(60)
        _, errors = process.communicate(timeout=60)  # returns only when the ticker has closed its standard error
    assert "Traceback" not in errors
