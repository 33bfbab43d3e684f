"""The guide and the operating pages describe the present. Earlier releases belong in the upgrade notes."""

import re
from itertools import pairwise

import pytest

from tests.docs.pages import ROOT

CHANGELOG = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
CURRENT, *EARLIER = dict.fromkeys(re.findall(r"(?m)^## (\d+\.\d+)", CHANGELOG))
NUMBER = "|".join(map(re.escape, EARLIER))
UNIT = r"\s*(?:%|(?:s|ms|seconds?|percent|times|[KMG]iB)\b)"
RELEASE = re.compile(rf"(?<![\d.])(?:{NUMBER})(?:\.\d+)?(?!\.?\d|{UNIT})")
CODE = re.compile(r"(?ms)^```.*?^```$|`[^`]+`")


def releases_in(text):
    """Return the numbers of earlier releases in the text. A number in code or with a unit is not a release."""
    return RELEASE.findall(CODE.sub("", text))


def test_guides_and_operating_pages_name_no_earlier_release():
    pages = [*ROOT.glob("docs/guide/*.md"), *ROOT.glob("docs/operating/*.md")]
    named = {page.name: found for page in pages if (found := releases_in(page.read_text(encoding="utf-8")))}
    assert not named, "move these sentences to upgrade-notes.md; write other numbers with a unit or as code"


def test_upgrade_notes_lead_from_each_release_to_the_current_one():
    notes = (ROOT / "docs/reference/upgrade-notes.md").read_text(encoding="utf-8")
    links = []
    for newer, older in pairwise([CURRENT, *EARLIER]):
        assert f"\n## From {older} to {newer}\n" in notes
        anchor = f"from-{older}-to-{newer}".replace(".", "")
        links.insert(0, f"[{older} to {newer}](#{anchor})")
        assert f"\n|{older}|{', '.join(links)}|\n" in notes


@pytest.mark.parametrize("text", ["It needs zkv\n0.4.", "a 0.1 server", "before 0.3.0, it", "## Working with v0.2"])
def test_a_release_is_recognised(text):
    assert releases_in(text)


@pytest.mark.parametrize("text", ["0.1\nseconds", "0.1%", "127.0.0.1", "0.25", "`ttl_s=0.2`", f"zkv {CURRENT}"])
def test_other_numbers_are_allowed(text):
    assert not releases_in(text)
