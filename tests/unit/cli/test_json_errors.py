"""The JSON that `zkv-client` prints when there is no cluster."""

import json

import pytest
from click.testing import CliRunner

from zkv.cli.client import main


@pytest.mark.parametrize(
    ("words", "keys"),
    [
        ("get a", "a"),
        ("get a --read any", "a"),
        ("mget a b", "ab"),
        ("mput a=1 b=2", "ab"),
        ("mdelete a b", "ab"),
        ("put a 1", "a"),
        ("cas a 1 --version 1", "a"),
        ("getset a 1", "a"),
        ("incr a", "a"),
        ("append a 1", "a"),
        ("delete a", "a"),
        ("exists a", "a"),
        ("touch a --ttl 1", "a"),
        ("persist a", "a"),
        ("ttl a", "a"),
        ("kind a", "a"),
        ("hash get a b", "a"),
        ("deque pop a", "a"),
        ("stream add a b", "a"),
        ("stream follow a", "a"),
    ],
)
def test_json_error_without_cluster_names_each_key(words, keys, tmp_path):
    env = {"ZKV_RUN_DIR": str(tmp_path), "ZKV_MANAGER": None}
    result = CliRunner().invoke(main, [*words.split(), "--json"], env=env)
    lines = [json.loads(line) for line in result.stdout.splitlines()]
    assert result.exit_code == 3
    assert [(line["key"], line["ok"], line["error"], line["outcome_unknown"]) for line in lines] == [
        (key, False, "ManagerUnreachable", False) for key in keys
    ]
