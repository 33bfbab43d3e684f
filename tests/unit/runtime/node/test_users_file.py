"""The file in which a node keeps its table of users."""

import pytest

from tests.support.wording import check_wording
from zkv.core.users import User, UserTable
from zkv.errors import UsageError
from zkv.runtime.node.users_file import CHECK_MS, UsersFile

CLUSTER = 0xC1
TABLE = UserTable(shared_secrets=False, shared_version=2).with_user(User("shop", 10, 1, {"shop": True}, 1))


@pytest.fixture
def path(tmp_path):
    UsersFile(tmp_path).store(CLUSTER, TABLE, 0.0)
    return tmp_path / "users"


def test_table_is_loaded_only_for_its_cluster(path):
    assert [UsersFile(path.parent).load(cluster) for cluster in (CLUSTER, 0, 5)] == [TABLE, UserTable(), UserTable()]


def test_cluster_without_users_has_no_file(tmp_path):
    UsersFile(tmp_path).store(CLUSTER, UserTable(), 0.0)
    assert (UsersFile(tmp_path).load(CLUSTER), [*tmp_path.iterdir()]) == (UserTable(), [])


def test_every_truncation_and_flipped_bit_is_refused_by_name(path):
    whole = path.read_bytes()
    flipped = [whole[:at] + bytes([whole[at] ^ 1 << at % 8]) + whole[at + 1 :] for at in range(len(whole))]
    for content in (*flipped, *(whole[:end] for end in range(len(whole))), whole + b"\n"):
        path.write_bytes(content)
        with pytest.raises(UsageError, match=str(path)) as caught:
            UsersFile(path.parent).load(CLUSTER)
    check_wording(str(caught.value).removeprefix(str(path)))


def test_file_is_written_again_after_a_failure_or_its_deletion(tmp_path, caplog):
    directory = tmp_path / "node"
    file = UsersFile(directory)
    for attempt in range(2):
        file.store(CLUSTER, TABLE, attempt * CHECK_MS)
    assert len(caplog.records) == 1
    directory.mkdir()
    for attempt in range(2, 4):
        file.store(CLUSTER, TABLE, attempt * CHECK_MS)
        assert file.load(CLUSTER) == TABLE
        (directory / "users").unlink()
