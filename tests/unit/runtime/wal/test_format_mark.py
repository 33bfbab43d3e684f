"""The mark that keeps zkv 0.5 from opening a WAL whose records it would take for damage."""

from contextlib import closing

from zkv.runtime.wal.segments import FORMAT, MARKED_FORMAT_LINE, format_line, read_format
from zkv.runtime.wal.writer import WalWriter

HEADER = b"\x90"


def test_mark_outlasts_a_restart_and_a_rewrite(tmp_path):
    file = tmp_path / "format"
    with closing(WalWriter(tmp_path)) as wal:
        wal.begin(HEADER)
        assert file.read_text() == format_line(FORMAT)
        wal.mark_format()
    with closing(WalWriter(tmp_path)) as wal:
        wal.begin(HEADER)
        wal.fail("a test")
        wal.start_rewrite(HEADER, 0)
    assert (file.read_text(), read_format(tmp_path)) == (MARKED_FORMAT_LINE, FORMAT)
