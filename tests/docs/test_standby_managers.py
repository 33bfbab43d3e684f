"""The examples of the page on standby managers work. They need etcd, so test_documentation.py leaves them out."""

from contextlib import closing

import pytest

from tests.docs.pages import ROOT, blocks_of
from tests.docs.runner import Shell, played
from tests.process.support import own_network
from tests.support.services import missing

PAGE = "docs/operating/managers.md"


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.skipif(bool(missing("etcd")), reason=str(missing("etcd")))
def test_a_standby_takes_over_as_the_page_shows(tmp_path):
    if not own_network():
        pytest.skip("the page uses fixed ports, so it needs a network namespace")
    blocks = [block for block in blocks_of(PAGE) if "test_standby_managers.py" in (block.not_run or "")]
    assert len(blocks) == 3
    with closing(Shell(ROOT, tmp_path / "page")) as shell:
        wrong = [*played(PAGE, blocks, shell)]
    assert not wrong, "\n".join(wrong)
