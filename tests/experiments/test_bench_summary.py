"""`make bench` fails for a wrong result or a failed step, and only lists missed speed targets."""

import pytest
from click.testing import CliRunner

from experiments import bench

MISS = "the rate is 0.14 of Redis's, not 0.18"


@pytest.mark.process
@pytest.mark.parametrize(
    ("ending", "status", "is_listed"),
    [
        ("conclude([])", 0, False),
        ("conclude([MISS])", 0, True),
        ("conclude([MISS], is_wrong=True)", 1, True),
        ("conclude([], is_wrong=True)", 1, False),
        ("raise OSError", 1, False),
    ],
)
def test_status_and_summary_follow_from_how_a_script_ends(ending, status, is_listed, tmp_path, monkeypatch):
    (tmp_path / "experiments").mkdir()
    (tmp_path / "experiments" / "some.py").write_text(
        "import sys\nfrom experiments.shared.verdict import conclude\n"
        f"assert '--record' in sys.argv\nMISS = {MISS!r}\n{ending}"
    )
    monkeypatch.setenv("PYTHONPATH", str(bench.ROOT))
    replaced = {"ROOT": tmp_path, "RESULTS": tmp_path, "DOCUMENTS": [], "EXPERIMENTS": {"some": [("some.py", 60)]}}
    for name, value in replaced.items():
        monkeypatch.setattr(bench, name, value)
    done = CliRunner().invoke(bench.main, [], catch_exceptions=False)
    assert (done.exit_code, f"some.py: {MISS}" in done.output) == (status, is_listed)
