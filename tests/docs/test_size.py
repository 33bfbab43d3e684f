"""The manual stays short."""

from tests.docs.pages import ROOT

LIMIT_BYTES = 350_000


def test_manual_is_below_its_size_limit():
    """The manual consists of the pages in the root and in docs/, apart from the report and its templates."""
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    size = sum(page.stat().st_size for page in pages if page.name != "REPORT.md" and page.parent.name != "report")
    assert size < LIMIT_BYTES, "state each fact on one page, and link to it from the others"
