"""The segments that a WAL still needs, and their descriptors."""

import os

import pytest

from zkv.runtime.wal.needed_segments import NeededSegments


def test_retry_after_a_failed_listing_closes_no_other_file_and_lists_the_segment_once(tmp_path, monkeypatch):
    def refuse(directory):
        raise OSError("a test")

    segments = NeededSegments(tmp_path, {})
    segments.active = 1
    segments.active_bytes = 10
    segments.fd = os.open(os.devnull, os.O_WRONLY)
    with monkeypatch.context() as patch:
        patch.setattr("zkv.runtime.wal.segments.segment_files", refuse)
        with pytest.raises(OSError, match="a test"):
            segments.abandon_active()
    with open(os.devnull, "wb", buffering=0) as bystander:  # it gets the number that has become free
        segments.abandon_active()
        assert bystander.write(b"x") == 1
    assert list(segments.finished) == [(1, 10)]
