"""Run the manual's examples for frameworks as they are printed, also while a node dies or the cluster is stopped.

The runner of the pages cannot wait for a web server to listen, so these tests run the commands for the servers too.
"""

from __future__ import annotations

import builtins
import os
import re
import shlex
import shutil
import statistics
import subprocess
import sys
from contextlib import contextmanager

import httpx2
import pytest
from celery.contrib.testing.worker import start_worker
from websockets.sync.client import connect

from tests.docs.pages import ROOT, Comparison, blocks_of, run_program
from tests.process.support import STEADY, WAIT_S, environment
from tests.support.gateway import gateway_in_thread
from tests.support.processes import Children, free_ports
from zkv import LocalCluster

pytestmark = [
    pytest.mark.process,
    pytest.mark.lowest("django", "starlette", "fastapi", "httpx2", "cachelib", "flask-caching", "dogpile.cache"),
]

FRAMEWORKS = "docs/guide/frameworks.md"
CELERY = "docs/guide/celery.md"
SITES = [
    pytest.param("runserver", id="django"),
    pytest.param("main:app", id="fastapi"),
    pytest.param("--app app", id="flask-caching"),
    pytest.param("--app visits", id="flask"),
    pytest.param("service:app", id="orders"),
]
"""For each site, a part of the command that starts its server."""
KILLS = {
    "dogpile": (FRAMEWORKS, 'return f"Sales', 'kill_a_node(); return f"Sales'),
    "celery": (
        CELERY,
        "print(result",
        "with start_worker(total.app, perform_ping_check=False): kill_a_node(); print(result",
    ),
}
"""The page of each program, and the replacement in its text that kills a node in the middle of it."""
WARNINGS = ["-W", "error", "-W", "ignore:The opentelemetry._logs module is deprecated"]
"""A warning ends a server, except for one that FastAPI 0.143 causes when it is imported."""
DJANGO_PAGES = """
def offers(request):
    return HttpResponse(cache.get_or_set("offers", "lamps"))

def cart(request):
    request.session["cart"] = ["lamp"]
    return HttpResponse()

urlpatterns += [path("offers", offers), path("cart", cart)]
"""
FASTAPI_PAGES = """
@app.get("/about")
async def about():
    return "We sell lamps."

@app.post("/cart")
async def add_to_cart(request: Request):
    request.session["cart"] = ["lamp"]
"""


def block_with(page, kind, text):
    (block,) = (block for block in blocks_of(page) if block.kind == kind and text in block.text)
    return block


def save_files(page, directory, word=None):
    """Save the files of a page, or those above the command with `word`, because a later file may have the same name."""
    last = block_with(page, "console", word) if word else None
    for block in blocks_of(page):
        if block == last:
            return
        if block.file:
            (directory / block.file).write_text(block.text, encoding="utf-8")


def append(path, text):
    path.write_text(path.read_text(encoding="utf-8") + text, encoding="utf-8")


@contextmanager
def serving(page, word, directory, **variables):
    """Start the server whose command on the page contains `word`, but on a free port. Yield its host and port."""
    _, command, _ = next(block_with(page, "console", word).commands)
    (port,) = free_ports(1)
    arguments = shlex.split(command.removesuffix("&").removeprefix("python -m"))
    arguments.append(str(port) if word == "runserver" else f"--port={port}")
    assignments = [f"{name}={value}" for name, value in variables.items()]
    python = ["env", f"--chdir={directory}", *assignments, sys.executable, *WARNINGS, "-m"]
    with Children() as children:
        children.start_listening(word, [*python, *arguments], port)
        yield f"127.0.0.1:{port}"


@contextmanager
def browsing(page, word, directory, manager):
    """Start a server as `serving` does, and yield a client for it that keeps cookies."""
    with (
        serving(page, word, directory, ZKV_MANAGER=manager) as address,
        httpx2.Client(base_url=f"http://{address}", timeout=WAIT_S, trust_env=False) as browser,
    ):
        yield browser


def curl(command, address, directory):
    """Send a request of the page to the server at `address`, and return what it prints."""
    command, replaced = re.subn(r"127\.0\.0\.1:\d+", address, command)
    assert replaced == 1
    variables = environment(no_proxy="*")
    done = subprocess.run(
        shlex.split(command), cwd=directory, env=variables, capture_output=True, check=True, timeout=WAIT_S
    )
    return done.stdout.decode()


def kill_busiest_node(cluster):
    """Kill the node that is the primary of the most keys."""
    with cluster.client() as kv:
        cluster.kill(statistics.mode(entry.server for entry in kv.scan()))


@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed (apt install curl)")
@pytest.mark.parametrize("word", SITES)
def test_site_answers_as_shown_although_a_node_dies_after_the_first_request(word, tmp_path):
    save_files(FRAMEWORKS, tmp_path, word)
    _, *requests, _ = block_with(FRAMEWORKS, "console", word).commands
    answers = {}
    with (
        LocalCluster(nodes=2, replicas=2, shards=16, **STEADY) as cluster,
        serving(FRAMEWORKS, word, tmp_path, ZKV_MANAGER=cluster.manager) as address,
    ):
        for _, command, shown in requests:
            printed = curl(command, address, tmp_path)
            assert Comparison().same(shown, printed), printed
            # The comparison ignores times, but a cached page must repeat its time.
            assert answers.setdefault(shown, printed) == printed
            if not cluster.disturbed:
                kill_busiest_node(cluster)
        assert cluster.disturbed


def test_django_site_ignores_its_cache_and_answers_503_for_a_session_during_an_outage(tmp_path):
    save_files(FRAMEWORKS, tmp_path, "runserver")
    append(tmp_path / "settings.py", block_with(FRAMEWORKS, "python", "IGNORE_EXCEPTIONS").text)
    append(tmp_path / "urls.py", block_with(FRAMEWORKS, "python", "handler500").text + DJANGO_PAGES)
    with LocalCluster(nodes=1, shards=16, **STEADY) as cluster:
        manager = cluster.manager
    with browsing(FRAMEWORKS, "runserver", tmp_path, manager) as browser:
        assert browser.get("/offers").status_code == 200
        assert browser.post("/cart").status_code == 503
        assert browser.get("/").status_code == 503


def test_fastapi_site_answers_503_only_for_pages_that_need_the_cluster_during_an_outage(tmp_path):
    save_files(FRAMEWORKS, tmp_path, "main:app")
    append(tmp_path / "main.py", FASTAPI_PAGES)
    with (
        LocalCluster(nodes=1, shards=16, **STEADY) as cluster,
        browsing(FRAMEWORKS, "main:app", tmp_path, cluster.manager) as browser,
    ):
        assert browser.post("/cart").status_code == 200
        cluster.close()
        assert browser.get("/about").status_code == 200
        assert browser.post("/cart").status_code == 503
        assert browser.get("/").status_code == 503


def test_chat_sends_a_message_to_the_consumers_of_all_processes(tmp_path):
    save_files(FRAMEWORKS, tmp_path, "chat:application")
    append(tmp_path / "settings.py", block_with(FRAMEWORKS, "python", "CHANNEL_LAYERS").text)
    with (
        LocalCluster(nodes=1, shards=16) as cluster,
        gateway_in_thread(cluster.manager, namespace="{redis}") as gateway,
    ):
        variables = {"DJANGO_SETTINGS_MODULE": "settings", "REDIS_URL": f"redis://127.0.0.1:{gateway.port}"}
        with (
            serving(FRAMEWORKS, "chat:application", tmp_path, **variables) as first,
            serving(FRAMEWORKS, "chat:application", tmp_path, **variables) as second,
            connect(f"ws://{first}", proxy=None, open_timeout=WAIT_S) as sender,
            connect(f"ws://{second}", proxy=None, open_timeout=WAIT_S) as listener,
        ):
            sender.send("hello")
            assert sender.recv(WAIT_S) == "hello"
            assert listener.recv(WAIT_S) == "hello"


@pytest.mark.parametrize(("name", "expected"), [("dogpile", ""), ("celery", "90\n")], ids=["dogpile", "celery"])
def test_program_survives_node_crash(name, expected, tmp_path):
    save_files(KILLS[name][0], tmp_path)
    command = [sys.executable, "-m", "tests.process.integrations.test_frameworks", name]
    variables = environment(PYTHONPATH=str(ROOT))
    done = subprocess.run(
        command, cwd=tmp_path, env=variables, stdout=subprocess.PIPE, text=True, check=True, timeout=100
    )
    assert done.stdout == expected


def play(name):
    """Run a program of `KILLS` in this process."""
    page, old, new = KILLS[name]
    block = block_with(page, "python", old)
    with LocalCluster(nodes=2, replicas=2, shards=16, **STEADY) as cluster:
        os.environ["ZKV_MANAGER"] = cluster.manager
        vars(builtins).update(kill_a_node=lambda: kill_busiest_node(cluster), start_worker=start_worker)
        assert not run_program(page, block._replace(text=block.text.replace(old, new)))
        assert cluster.disturbed


if __name__ == "__main__":
    play(sys.argv[1])
