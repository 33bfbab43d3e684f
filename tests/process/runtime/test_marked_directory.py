"""A node that may log the records of zkv 0.6 makes earlier releases refuse its directory."""

from tests.process.support import NO_FAILOVER, eventually
from zkv import LocalCluster

READ_BY_0_5 = ("", "zkv node log 2", "zkv node log 3")


def test_node_marks_its_directory_once_the_features_are_enabled(tmp_path):
    with LocalCluster(1, shards=1, data_dir=tmp_path, **NO_FAILOVER):
        file = tmp_path / "server1" / "format"
        eventually(lambda: file.read_text().strip() not in READ_BY_0_5, "the directory is marked")
