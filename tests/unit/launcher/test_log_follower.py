"""A follower returns each line of a log once, however the log is rotated."""

from contextlib import closing

import pytest

from zkv.launcher.files.log_follower import LogFollower


@pytest.fixture
def log(tmp_path):
    return tmp_path / "node.log"


@pytest.fixture
def follower(log):
    with closing(LogFollower(log)) as follower:
        yield follower


def test_follower_waits_for_the_file_and_for_the_end_of_a_line(log, follower):
    assert follower.read() == b""
    log.write_bytes(b"one\ntw")
    assert [follower.read(), follower.read()] == [b"one\n", b""]
    log.write_bytes(b"one\ntwo\nthr")
    assert [follower.read(), follower.read_unfinished()] == [b"two\n", b"thr\n"]


def test_follower_reads_a_renamed_log_until_the_new_one_is_used(log, follower):
    with log.open("ab", buffering=0) as old:
        assert follower.read() == b""
        log.rename(f"{log}.1")
        log.touch()
        assert follower.read() == b""
        old.write(b"late\n")
    log.write_bytes(b"new\n")
    assert [follower.read(), follower.read(), follower.read()] == [b"late\n", b"new\n", b""]


def test_follower_starts_again_in_a_truncated_log(log, follower):
    log.write_bytes(b"a long line\n")
    follower.read()
    log.write_bytes(b"short\n")
    assert follower.read() == b"short\n"
