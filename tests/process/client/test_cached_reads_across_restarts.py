"""Tests of a client that keeps its cache while its cluster is restarted, restored, loaded or replaced.

The setting `round_trip_ms` lengthens the node leases to about five seconds, so that they outlast the start of a
cluster. On a machine that is too slow for that, the tests pass because the leases have ended.
"""

from __future__ import annotations

import shutil
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.process.support import WAIT_S, eventually, succeed
from zkv import Client, LocalCluster

pytestmark = [pytest.mark.process, pytest.mark.slow]

LONG_LEASES: dict[str, Any] = {"round_trip_ms": 2500, "lease_ms": 5000, "suspect_ms": 10_000, "dead_ms": 20_000}
KEYS = ["present", "missing"]


@pytest.fixture
def reader(port: int) -> Iterator[Client]:
    """A caching client. It shares its connection with no other client, because its options differ."""
    with Client(f"tcp://127.0.0.1:{port}", WAIT_S, read="cached", sticky=True) as client:
        yield client


def start(port: int, **options: Any) -> LocalCluster:
    return LocalCluster(1, port=port, shards=2, **LONG_LEASES, **options)


def write(cluster: LocalCluster, **values: str) -> None:
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput(values)


def cache_old_value(cluster: LocalCluster, reader: Client) -> None:
    """Write "old" to the key "present", and return when the reader has hits for `KEYS` and a new node lease."""

    def has_hits() -> bool:
        reader.get(uuid.uuid4().hex)  # a miss renews the node lease
        before = reader.stats()["cache hits"]
        assert reader.mget(KEYS) == ["old", None]
        return reader.stats()["cache hits"] == before + len(KEYS)

    write(cluster, present="old")
    eventually(has_hits, "the keys are cached")


@pytest.mark.parametrize("keeps_data", [False, True], ids=["replaced", "restarted"])
def test_reader_sees_the_first_write_after_a_start_on_the_same_port(
    port: int, reader: Client, tmp_path: Path, keeps_data: bool
) -> None:
    data_dir = tmp_path / "data" if keeps_data else None
    with start(port, data_dir=data_dir) as cluster:
        cache_old_value(cluster, reader)
    with start(port, data_dir=data_dir) as cluster:
        write(cluster, missing="new")
        assert reader.mget(KEYS) == ["old" if keeps_data else None, "new"]


def test_reader_sees_the_values_of_a_restored_file_backup(port: int, reader: Client, tmp_path: Path) -> None:
    with start(port, data_dir=tmp_path / "data") as cluster:
        write(cluster, present="saved")
        shutil.copytree(tmp_path / "data", tmp_path / "copy")
        cache_old_value(cluster, reader)
    succeed("admin", "recover", "--yes", str(tmp_path / "copy"))  # it was copied from a running cluster
    with start(port, data_dir=tmp_path / "copy", restore=True) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        assert kv.get("present") == "saved"
        assert reader.get("present") == "saved"


def test_reader_sees_the_values_of_a_dump_from_another_cluster(port: int, reader: Client, tmp_path: Path) -> None:
    """Such a load raises all epochs before it writes, which ends the node's generation of leases."""
    dump = str(tmp_path / "dump.zkv")
    with start(port) as cluster:
        with LocalCluster(1, shards=2) as other:
            write(other, present="loaded", missing="loaded")
            succeed("admin", "dump", dump, "--manager", other.manager, ZKV_TIMEOUT=str(WAIT_S))
        cache_old_value(cluster, reader)
        succeed("admin", "load", dump, "--yes", "--manager", cluster.manager, ZKV_TIMEOUT=str(WAIT_S))
        assert reader.mget(KEYS) == ["loaded", "loaded"]
