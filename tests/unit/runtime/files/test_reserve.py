"""A reserve takes what the file system allows, and has no name."""

import errno
import os
from contextlib import closing
from unittest.mock import Mock

import pytest

from zkv.runtime.files import reserve as module
from zkv.runtime.files.reserve import KEPT_FILES, UNIT_BYTES, Reserve, release_kept_space


@pytest.fixture
def reserve(tmp_path):
    with closing(Reserve(tmp_path)) as reserve:
        yield reserve


@pytest.mark.parametrize("has_fallocate", [True, False])
def test_reserve_is_released_in_whole_units_and_has_no_name(reserve, tmp_path, monkeypatch, has_fallocate):
    if not has_fallocate:
        monkeypatch.delattr(os, "posix_fallocate", raising=False)
    reserve.resize(3 * UNIT_BYTES)
    assert (os.fstat(reserve._file.fileno()).st_size, list(tmp_path.iterdir())) == (3 * UNIT_BYTES, [])
    assert (reserve.release(1), reserve.bytes) == (True, 2 * UNIT_BYTES)
    assert (reserve.release(10**9), reserve.release(1), reserve.bytes) == (True, False, 0)


@pytest.mark.parametrize("can_link", [True, False])
def test_kept_reserve_holds_its_space_in_a_file_until_that_is_released(reserve, tmp_path, monkeypatch, can_link):
    if not can_link:
        monkeypatch.setattr(os, "link", Mock(side_effect=PermissionError))
    reserve.resize(3 * UNIT_BYTES)
    reserve.keep(KEPT_FILES[1])
    assert (reserve.bytes, (tmp_path / KEPT_FILES[1]).stat().st_size) == (0, 3 * UNIT_BYTES)
    release_kept_space(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_reserve_leaves_the_requested_free_space(reserve, monkeypatch):
    monkeypatch.setattr(module, "free_bytes", lambda fd: 5 * UNIT_BYTES)
    reserve.resize(10 * UNIT_BYTES, leave_bytes=2 * UNIT_BYTES)
    assert (reserve.bytes, reserve.is_refused) == (3 * UNIT_BYTES, False)


def test_reserve_under_a_quota_takes_what_is_left_and_reports_the_refusal(reserve, monkeypatch):
    def allocate(fd, offset, length):
        if offset + length > 5 * UNIT_BYTES:
            raise OSError(errno.EDQUOT, "quota")

    with monkeypatch.context() as patch:
        patch.setattr(module, "allocate", allocate)
        reserve.resize(16 * UNIT_BYTES)
    assert (reserve.bytes, reserve.is_refused) == (5 * UNIT_BYTES, True)
    reserve.resize(16 * UNIT_BYTES)
    assert (reserve.bytes, reserve.is_refused) == (16 * UNIT_BYTES, False)
