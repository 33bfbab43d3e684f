"""The commands, including export and import, with tuple keys."""

import csv
import io
import json
from math import inf

import pytest
from click.testing import CliRunner

from tests.process.support import cluster_of_module
from zkv.cli.client import main
from zkv.cli.commands.client import scans

pytestmark = pytest.mark.process

KEYS = [("a",), ("a", -1.5), ("a", 2**63 + 1), ("a", inf), ("a", "inf"), ("a", "'=\"\n😀"), (b"a\xff", b""), ("b", 1)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, shards=16) as cluster:
        yield cluster


@pytest.fixture(params=[None, "shop"])
def kv(request, cluster):
    with cluster.client(namespace=request.param, timeout_s=30) as client:
        client._flush_all()
        yield client


@pytest.fixture
def run(cluster, kv):
    def run(*arguments, stdin=None, status=0):
        options = ["--manager", cluster.manager, *(["--namespace", kv.namespace] if kv.namespace else [])]
        result = CliRunner().invoke(main, [*options, *arguments], input=stdin)
        assert result.exit_code == status, result.stderr
        return result

    return run


def contents(kv):
    return {entry.key: entry.value for prefix in ("", b"", ()) for entry in kv.scan(prefix)}


def test_argument_is_a_tuple_only_with_the_option(kv, run):
    run("put", "('a', 1)", "plain")
    run("put", "--tuple", "('a', 1)", "literal")
    run("mput", "--tuple", '["a", "=", 2]=x=y', "b=bare")
    assert contents(kv) == {"('a', 1)": "plain", ("a", 1): "literal", ("a", "=", 2): "x=y", ("b",): "bare"}
    assert run("get", "--tuple", '["a", 1]').stdout.startswith("('a', 1), literal, ")
    assert json.loads(run("wait", "--tuple", "--json", "('a', 1)").stdout)["keys"] == [["a", 1]]
    run("delete", "--tuple", "('a', 1)")
    assert json.loads(run("ttl", "--tuple", "--json", "('a', 1)", status=1).stdout)["key"] == ["a", 1]


@pytest.mark.parametrize(
    "text", ["(a, 1)", "('a', 1", "(1, 'a')", '["a", null]', '["a", {"int": 1}]', "[" * 9999, "('a', 1e999-1)"]
)
def test_invalid_tuple_is_a_usage_error(run, text):
    run("put", "--tuple", text, "value", status=2)


@pytest.mark.parametrize(("listing", "flags"), [([], ["--stdin", "--tuple"]), (["--json"], ["--stdin-json"])])
def test_mdelete_of_a_listing_deletes_exactly_its_keys(kv, run, listing, flags):
    kv.mput(dict.fromkeys([*KEYS, "a"], 1))
    run("mdelete", *flags, stdin=run("keys", "--tuple", *listing).stdout)
    assert contents(kv) == {"a": 1}


def test_listings_report_tuple_keys_and_flush_deletes_them(kv, run):
    kv.mput(dict.fromkeys([*KEYS, "a"], 1))
    for command in "keys", "scan", "count":
        assert run(command).stderr.split()[0] == str(len(KEYS))
    assert (run("count", "--tuple", "a").stdout, run("scan", "--tuple", "b").stdout) == ("6\n", "('b', 1), 1\n")
    assert json.loads(run("flush", "--tuple", "a", "--yes", "--json").stdout)["deleted"] == 6
    run("flush", "--all", "--yes")
    assert contents(kv) == {}


@pytest.mark.parametrize(
    ("options", "selected"),
    [
        ([], slice(None)),
        (["--reverse"], slice(None, None, -1)),
        (["--limit", "4"], slice(4)),
        (["--limit", "0"], slice(0)),
        (["--start", "-1", "--stop", "2.5"], slice(1, 6)),
        (["--start", "(1, 'x')", "--reverse", "--limit", "5"], slice(None, 3, -1)),
        (["--start", "007"], slice(1, None)),  # a string, which sorts before all numbers
    ],
)
def test_range_prints_each_entry_once_and_in_order(kv, run, monkeypatch, options, selected):
    monkeypatch.setattr(scans, "RANGE_PAGE_ENTRIES", 3)
    keys = [("a",), ("a", -1), ("a", 0), ("a", 1), ("a", 1, "x"), ("a", 2), ("a", 10)]
    kv.mput(dict.fromkeys([*keys, ("b", 1)], 1))
    lines = run("range", "a", "--json", *options).stdout.splitlines()
    assert [tuple(json.loads(line)["key"]) for line in lines] == keys[selected]


def test_export_and_import_keep_tuple_keys(kv, run):
    items = dict.fromkeys([*KEYS, "a"], "value")
    kv.mput(items, ttl_s=600)
    lines = run("export").stdout
    assert len(run("export", "--prefix", "a").stdout.splitlines()) == len(items) - 1
    assert len(run("export", "--tuple", "--prefix", "a").stdout.splitlines()) == 6
    kv._flush_all()
    run("import", "-", stdin=lines)
    assert (contents(kv), 0 < kv.ttl(("b", 1)) <= 600) == (items, True)
    run("import", "-", "--key-prefix", "new:", stdin=lines)
    assert kv.mget([("new:b", 1), (b"new:a\xff", b"")]) == ["value"] * 2


def test_export_of_all_namespaces_keeps_them(cluster):
    options = ["--manager", cluster.manager]
    with cluster.client(namespace="shop") as shop, cluster.client() as kv:
        kv._flush_all()
        shop.put(("a", 1), "shop")
        kv.put(("a", 1), "none")
        lines = CliRunner().invoke(main, [*options, "export"]).stdout
        kv._flush_all()
        CliRunner().invoke(main, [*options, "import", "-"], input=lines)
        assert (contents(shop), contents(kv)) == ({("a", 1): "shop"}, {("a", 1): "none"})


def test_import_of_csv_parses_listed_keys(kv, run):
    kv.mput(dict.fromkeys(KEYS, 1))
    text = io.StringIO()
    csv.writer(text).writerows([("key", "value"), *((key, "x") for key in run("keys", "--tuple").stdout.splitlines())])
    run("import", "-", "--tuple-keys", "--yes", stdin=text.getvalue())
    assert contents(kv) == dict.fromkeys(KEYS, "x")


@pytest.mark.parametrize("key", [[], [1], ["a", None], ["a", ["b"]], ["\0zkv:ns:shop:a"], ["a", "x" * 5000]])
def test_import_refuses_an_invalid_tuple_before_it_writes(kv, run, key):
    lines = "".join(json.dumps({"key": line_key, "value": 1}) + "\n" for line_key in (["a", 1], key))
    assert json.loads(run("import", "-", "--json", stdin=lines, status=2).stdout)["line"] == 2
    assert contents(kv) == {}
