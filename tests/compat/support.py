"""Runs zkv's commands for the fixture writer and the tests, in whichever version is on the module path."""

import json
import os
import select
import shutil
import socket
import subprocess
import sys
from base64 import b64encode
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from tests.support.servers import permissions

FIXTURES = Path(__file__).resolve().parent / "fixtures"
WAIT_S = 60


def versions_with(name):
    """Return the names of the fixture sets that contain this file or directory."""
    return sorted(path.relative_to(FIXTURES).parts[0] for path in FIXTURES.glob(f"*/{name}"))


def copy_of(version, name, directory, *, has_crashed=False):
    """Copy a fixture directory, because opening it changes it. Git does not keep the permissions of secrets.

    The directories of nodes that did not record a clean stop are accepted, as `zkv admin recover --yes` does. With
    `has_crashed`, they instead count as the originals, whose machine has restarted since.
    """
    from zkv.runtime.wal import node_directory  # earlier releases import this module too

    copy = shutil.copytree(FIXTURES / version / name, directory / Path(name).name)
    for secret in copy.rglob("secret"):
        secret.chmod(0o600)
    for extent in list(copy.rglob("extent")):
        if has_crashed:
            lock = extent.with_name("lock")
            lock.touch()
            lock.write_text(f"{lock.stat().st_ino} an-earlier-boot disk")
        elif node_directory.doubt_about_copy(extent.parent):
            node_directory.recover(extent.parent)
    for plan in copy.rglob("plan.json"):  # as if the release had written it here
        set_origin(plan, os.path.realpath(plan.parent), plan.parent.stat().st_ino, socket.gethostname())
        if plan.parent.name == "disk":
            set_last_data_dir(plan.parent.parent, plan.parent)
    return copy


def set_last_data_dir(run_dir, data_dir):
    """Replace the data directory that the `last-start.json` of a run directory names."""
    file = run_dir / "last-start.json"
    fields = json.loads(file.read_bytes())
    assert "data_dir" in fields
    file.write_text(json.dumps(fields | {"data_dir": str(data_dir)}), encoding="utf-8")


def set_origin(file, path, inode, host):
    """Replace the record of the data directory in which a JSON file was written, if the file has one."""
    fields = json.loads(file.read_bytes())
    if "origin" in fields:
        fields["origin"] |= {"path": path, "inode": inode, "host": host}
        if "run_dir" in fields:
            fields["run_dir"] = os.path.dirname(path)
        file.write_text(json.dumps(fields), encoding="utf-8")


def read_json(version, name):
    return json.loads((FIXTURES / version / name).read_text(encoding="utf-8"))


def write_json(path, mapping):
    """Write a JSON object with one line for each key, which keeps diffs readable."""
    lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in sorted(mapping.items())]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")


def command_line(name, *arguments):
    return [sys.executable, "-P", "-m", f"zkv.cli.{name}", *map(str, arguments), *permissions(name, arguments)]


def cli(name, *arguments, status=0):
    """Run `zkv-NAME`, and check its exit status unless `status` is None."""
    line = command_line(name, *arguments)
    result = subprocess.run(line, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=WAIT_S)
    assert status in (None, result.returncode), result
    return result


def cli_json(name, *arguments):
    """Run `zkv-NAME --json`, and return the objects that it prints."""
    return parse_json(cli(name, *arguments, "--json").stdout)


def parse_json(text):
    """Parse one JSON document, or one for each line, into a list."""
    try:
        return [json.loads(text)]
    except ValueError:
        return [json.loads(line) for line in text.splitlines()]


@contextmanager
def server(name, *arguments, stderr=subprocess.DEVNULL):
    """Run `zkv-manager` or `zkv-node` during the block, and yield its endpoint."""
    reading, writing = os.pipe()
    line = command_line(name, *arguments, "--ready-fd", writing)
    with open(reading) as ready, subprocess.Popen(line, pass_fds=[writing], stderr=stderr) as process:
        os.close(writing)
        try:
            endpoint = ready.readline().strip() if select.select([ready], [], [], WAIT_S)[0] else ""
            assert endpoint, f"zkv-{name} did not start"
            yield endpoint
        finally:
            process.kill()


def etcd_call(url, call, **fields):
    """Send a `range` or `put` to the etcd at `url`, without zkv's own client."""
    body = json.dumps({name: b64encode(value).decode() for name, value in fields.items()})
    with closing(HTTPConnection(url.split("/")[2], timeout=WAIT_S)) as connection:
        connection.request("POST", f"/v3/kv/{call}", body)
        response = connection.getresponse()
        assert response.status == 200, response.read()
        return json.load(response)
