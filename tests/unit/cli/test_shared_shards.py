"""`zkv admin namespace list` warns of names in braces that hash to the same shard."""

from __future__ import annotations

from zkv.cli.commands.namespaces import shared_shard_warnings
from zkv.core.shardmap import shard_of_namespace


def test_only_different_names_in_braces_with_one_shard_cause_a_warning():
    shard = shard_of_namespace("{a}", 8)
    shards = {name: shard_of_namespace(name, 8) for name in map("{{b{}}}".format, range(100))}
    same, other = (next(name for name in shards if (shards[name] == shard) == wanted) for wanted in (True, False))
    names = ["", "plain", "{a}", "{a}.1", other]
    assert shared_shard_warnings(names, 8) == shared_shard_warnings(names, 1) == []
    (warning,) = shared_shard_warnings([*names, f"{same}.2"], 8)
    assert warning.startswith(f"{{a}} and {same} are in the same shard ({shard})")
