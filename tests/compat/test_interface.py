"""Everything in the public interface of a release still exists, and can be used in the same way."""

import re

import pytest

from tests.compat import interface
from tests.compat.releases import ROOT
from tests.compat.support import WAIT_S, cli, cli_json, read_json, server, versions_with
from zkv import Client, LocalCluster, TooLarge

# None means "as at the last start in this data directory, and otherwise the former default".
KEPT_OPTIONS = r"python zkv\.LocalCluster: default of (port|manager_restart|respawn|web) changed from \S+ to None"
# None waits as long as there is progress, and never less than the former default.
START_TIMEOUT = r"python zkv\.LocalCluster: default of start_timeout_s changed from 30\.0 to None"
ACCEPTED = {
    **dict.fromkeys(("67b0c9e3", "676ffb17", "9dc49daa", "e55a988b"), (START_TIMEOUT,)),
    "af4916d": (KEPT_OPTIONS, START_TIMEOUT),
    "6c4b3b7": (
        # None means "look it up", and the last fallback is the old default.
        r"(flag zkv-.* --manager|python zkv\.(Async)?Client): default.* from 'tcp://127\.0\.0\.1:5550' to None",
        r"flag zkv-node --bind: default changed from 'tcp://127\.0\.0\.1:0' to None",
        r"python zkv\.LocalCluster: default of (nodes changed from 5|replicas changed from 3)\.0 to None",
        KEPT_OPTIONS,
        START_TIMEOUT,
        # The flag takes an optional number, and still works without one.
        r"flag zkv\.sim --dumps: takes value changed from False to True",
        # The releases disagree, and the later one decides.
        r"flag zkv-admin [\w-]+ --timeout: default changed from 2\.0 to 5\.0",
        r"exit zkv-client put \{long\} value --json: status changed from 2 to 6",
    ),
}
"""Differences from a release that are not counted as breaks, as patterns for the lines of `interface.breaks`."""


@pytest.fixture(scope="module")
def current():
    return interface.describe(ROOT)


@pytest.mark.process
@pytest.mark.parametrize("version", versions_with("interface.json"))
def test_interface_of_a_release_is_still_provided(version, current):
    found = interface.breaks(read_json(version, "interface.json"), current)
    accepted = ACCEPTED.get(version, ())
    assert [line for line in found if not any(re.fullmatch(pattern, line) for pattern in accepted)] == []
    assert [pattern for pattern in accepted if not any(re.fullmatch(pattern, line) for line in found)] == []


def original(key, value=1, *, ttl_s=None, **options): ...


@pytest.mark.parametrize(
    ("changed", "is_break"),
    [
        (lambda key, value=1, extra=0, *, more=0, ttl_s=None, **others: ..., False),
        (lambda key=None, value=1.0, ttl_s=None, **options: ..., False),
        (lambda name, value=1, *, ttl_s=None, **options: ..., True),
        (lambda key, extra=0, value=1, *, ttl_s=None, **options: ..., True),
        (lambda key, value=2, *, ttl_s=None, **options: ..., True),
        (lambda key, value, *, ttl_s=None, **options: ..., True),
        (lambda key, *, value=1, ttl_s=None, **options: ..., True),
        (lambda key, /, value=1, *, ttl_s=None, **options: ..., True),
        (lambda key, value=1, **options: ..., True),
        (lambda key, value=1, *, ttl_s=None: ..., True),
        (lambda key, value=1, *, extra, ttl_s=None, **options: ..., True),
    ],
)
def test_breaks_reports_a_signature_only_if_an_old_call_changes(changed, is_break):
    old, new = ({"put": interface.describe_function(function)} for function in (original, changed))
    assert bool(interface.breaks(old, new)) == is_break


@pytest.mark.parametrize(
    ("aspect", "before", "compatible", "incompatible"),
    [
        ("bases", ["UsageError"], ["OSError", "UsageError"], ["OSError"]),
        ("choices", ["all"], ["all", "primary"], None),
        ("types", ["number"], ["number"], ["str"]),
        ("required", ["--name"], [], ["--name", "--zone"]),
        ("least arguments", 1, 0, 2),
        ("many", True, True, False),
        ("status", 6, 6, 2),
        ("variable", "ZKV_PORT", "ZKV_PORT", None),
    ],
)
def test_breaks_reports_removals_and_changes_but_not_additions(aspect, before, compatible, incompatible):
    old = {"thing": {aspect: before}}
    assert interface.breaks(old, {"thing": {aspect: compatible, "added": 1}, "added": {}}) == []
    assert len(interface.breaks(old, {"thing": {aspect: incompatible}})) == 1
    assert len(interface.breaks(old, {})) == 1


@pytest.mark.process
def test_node_with_boot_id_warns_and_joins_under_a_new_id(tmp_path):
    flags = "--in-memory", "--founding", "--bind=tcp://127.0.0.1:0", "--nodes=1", "--replicas=1", "--shards=8"
    with (
        open(tmp_path / "stderr", "w") as stderr,
        server("manager", *flags) as manager,
        server("node", "--name=server1", "--manager", manager, "--boot-id", "1234567890abcdef", stderr=stderr),
        Client(manager, timeout_s=WAIT_S) as kv,
    ):
        kv.put("key", 1)
        (node,) = cli_json("admin", "status", "--manager", manager)[0]["nodes"]
    assert node["boot"] != "1234567890abcdef"
    assert "--boot-id" in (tmp_path / "stderr").read_text()


@pytest.mark.process
def test_too_large_as_usage_error_keeps_its_own_handling():
    with LocalCluster(1, 1, shards=8, key_limit_bytes=100) as cluster, cluster.client() as kv:
        cli("client", "--manager", cluster.manager, "put", "k" * 200, "value", status=6)
        cli("client", "--manager", cluster.manager, "lock", "k" * 200, "--", "true", status=75)
        with pytest.raises(TooLarge):
            kv.cached(60, name="length")(len)(bytes(64 * 2**20 + 1))
