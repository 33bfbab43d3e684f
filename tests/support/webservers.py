"""Serve `web_application.py` under uWSGI, gunicorn or uvicorn, and count failed requests when a node is killed."""

from __future__ import annotations

import http.client
import importlib.util
import shutil
import sys
import sysconfig
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from tests.support.processes import Children, free_ports
from zkv import LocalCluster
from zkv.launcher.ports import HOST

ROOT: Final = Path(__file__).resolve().parents[2]
MODULE: Final = "tests.support.web_application"
SERVERS: Final = ("uwsgi", "uwsgi-threads", "gunicorn-sync", "gunicorn-gthread", "gunicorn-gevent", "uvicorn")
COUNTERS: Final = 8
"""Counters of each user, so that each user depends on several nodes."""
REQUEST_S: Final = 20.0


def _uwsgi() -> str | None:
    return shutil.which("uwsgi", path=sysconfig.get_path("scripts"))


def is_installed(server: str) -> bool:
    """Return whether everything that this server needs is installed."""
    program, _, worker = server.partition("-")
    if program == "uwsgi":
        return _uwsgi() is not None
    return all(map(importlib.util.find_spec, (program, "gevent") if worker == "gevent" else (program,)))


def uwsgi_command(module: str, port: int) -> list[str]:
    """Return the command with which uWSGI serves the function `wsgi` of a module."""
    flags = f"--master --die-on-term --need-app --http-socket {HOST}:{port} --module {module}:wsgi"
    return [str(_uwsgi()), *flags.split(), "--virtualenv", sys.prefix, "--pythonpath", str(ROOT)]


def command_of(server: str, port: int) -> list[str]:
    """Return the command that serves the application with two workers."""
    program, _, worker = server.partition("-")
    if program == "uwsgi":
        threads = ["--threads", "4"] if worker else []
        return [*uwsgi_command(MODULE, port), "--processes", "2", *threads]
    if program == "gunicorn":
        flags = f"--preload --workers 2 --worker-class {worker} --bind {HOST}:{port} {MODULE}:wsgi"
        threads = ["--threads", "4"] if worker == "gthread" else []
        return [sys.executable, "-m", "gunicorn", *flags.split(), *threads, "--pythonpath", str(ROOT)]
    flags = f"--workers 2 --lifespan off --no-access-log --host {HOST} --port {port} {MODULE}:asgi"
    return [sys.executable, "-m", "uvicorn", *flags.split(), "--app-dir", str(ROOT)]


def _request(port: int, path: str) -> int | str:
    """Return the number in the answer, or the kind of failure."""
    try:
        with closing(http.client.HTTPConnection(HOST, port, timeout=REQUEST_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return int(response.read()) if response.status == 200 else f"status {response.status}"
    except (OSError, ValueError, http.client.HTTPException) as error:
        return type(error).__name__


def measure(server: str, users: int, requests: int) -> dict[str, Any]:
    """Run one server, and return the number of requests after the kill, and the failures by kind."""
    (port,) = free_ports(1)
    time_to_kill, killed = threading.Event(), threading.Event()

    def visit(user: int) -> Counter[str]:
        outcomes: Counter[str] = Counter()
        counters: Counter[str] = Counter()
        while outcomes["after_kill"] < requests - requests // 3:
            if outcomes["requests"] >= requests // 3:
                time_to_kill.set()
            path = f"/{user}-{outcomes['requests'] % COUNTERS}"
            outcomes.update(requests=1, after_kill=int(killed.is_set()))
            counters[path] += 1
            if (answer := _request(port, path)) != counters[path]:
                outcomes[answer if isinstance(answer, str) else "wrong number"] += 1
                time_to_kill.set()
                break  # the user's counters are unknown now
        return outcomes

    with LocalCluster(nodes=3, shards=16) as cluster, Children() as children:
        environment = ["env", f"WEBSERVERS_MANAGER={cluster.manager}", f"HOME={children.directory}"]
        children.start_listening(server, [*environment, *command_of(server, port)], port)
        with ThreadPoolExecutor(users) as pool:
            visits = pool.map(visit, range(users))
            try:
                time_to_kill.wait(REQUEST_S * requests)
                cluster.kill("server1")
            finally:
                killed.set()
            total = sum(visits, Counter[str]())
    del total["requests"]
    after_kill = total.pop("after_kill", 0)
    return {"after_kill": after_kill, "failures": dict(total)}
