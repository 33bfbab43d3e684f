"""Runs the examples in docstrings.

Each docstring starts with an empty cluster. In its examples, `kv` is a client and `cluster` is the `LocalCluster`.
asyncio and zkv's public names are already imported, and `...` matches anything.
"""

import ast
import asyncio
import doctest
import signal
from contextlib import contextmanager

import zkv
from tests.process.support import WAIT_S

LIMIT_S = 60
"""The timeout for the examples of one docstring. Only a hang reaches it."""
NAMES = {name: getattr(zkv, name) for name in zkv.__all__} | {"asyncio": asyncio}


def with_examples(package):
    """Return the docstrings that have examples in the source files of a package, by file and line."""
    return {
        f"{file}:{node.lineno}": text
        for file in sorted(package.rglob("*.py"))
        if b">>> " in (source := file.read_bytes())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
        if ">>> " in (text := ast.get_docstring(node) or "")
    }


@contextmanager
def hangs_are_errors():
    """Raise TimeoutError in the block after `LIMIT_S`."""

    def stop(*_):
        raise TimeoutError(f"this has not returned for {LIMIT_S} s")

    before = signal.signal(signal.SIGALRM, stop)
    signal.alarm(LIMIT_S)
    try:
        yield
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, before)


def failures(docstrings):
    """Run the examples of docstrings that are given by name. Return doctest's report, which is empty if they pass."""
    report = []
    with zkv.LocalCluster(nodes=3, replicas=2, shards=16) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        for name, text in docstrings.items():
            with hangs_are_errors():
                for prefix in ("", b""):
                    kv.flush(prefix)
                names = NAMES | {"cluster": cluster, "kv": kv}
                test = doctest.DocTestParser().get_doctest(text, names, name, None, None)
                doctest.DocTestRunner(optionflags=doctest.ELLIPSIS).run(test, out=report.append)
    return "".join(report)
