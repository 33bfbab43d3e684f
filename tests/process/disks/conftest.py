"""The fixture that starts a cluster on a small file system."""

import pytest

from tests.process.disks.support import Cluster


@pytest.fixture
def start(mount, local_cluster, tmp_path):
    """Return a function that starts a `Cluster` with its data below a path. The logs are not on the small disk."""

    def make(path, **options):
        return Cluster(local_cluster, data_dir=path / "data", run_dir=tmp_path / "run", **options)

    return make
