"""`zkv admin adopt-shards` leaves the choice between a whole copy and a later one with gaps to the operator."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from zkv.cli import admin
from zkv.cli.commands import shards
from zkv.text.stale_copies import stale_copy_lines

WHOLE_COPY = {
    "node": "server1",
    "out_of_sync_ms": None,
    "restored": False,
    "incomplete": False,
    "later_writes_on": "server2",
    "shards": [0, 1],
}


@pytest.mark.parametrize("output", [[], ["--json"]], ids=["text", "json"])
def test_whole_copy_is_adopted_instead_of_a_later_one_only_by_name(monkeypatch, output):
    adopted_from = []

    def adopt(numbers, node, dry_run=False, confirmed=None):
        if not dry_run:
            adopted_from.append(node)
        return [WHOLE_COPY]

    link = SimpleNamespace(adopt=adopt, status=lambda: {"nodes": [], "missing_nodes": []})
    monkeypatch.setattr(shards, "open_admin_link", lambda *_: nullcontext(link))
    command = ["adopt-shards", "--all-lost", "--yes", "--manager", "tcp://127.0.0.1:1", *output]

    refused = CliRunner().invoke(admin.main, command)
    assert refused.exit_code == 2
    assert "choose the copy of shards 0-1 with --node" in refused.output
    assert "server2 has later writes" in refused.output
    assert adopted_from == []

    assert CliRunner().invoke(admin.main, [*command, "--node", "server1"]).exit_code == 0
    assert adopted_from == ["server1"]


def test_status_does_not_call_a_copy_the_newest_if_another_has_later_writes():
    (line,) = stale_copy_lines([WHOLE_COPY])
    assert line.startswith("the newest whole copy of 2 lost shards is on server1")
