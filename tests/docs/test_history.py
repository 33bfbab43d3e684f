"""The guide and the operating pages describe the present. Only the upgrade guide names earlier releases."""

import re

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


def test_only_the_upgrade_guide_names_earlier_releases():
    pages = [*ROOT.glob("docs/guide/*.md"), *ROOT.glob("docs/operating/*.md")]
    named = {page.name: found for page in pages if (found := releases_in(page.read_text(encoding="utf-8")))}
    assert named.pop("upgrading.md")
    assert not named, "move these sentences to upgrading.md; write other numbers with a unit or as code"


@pytest.mark.parametrize("text", ["It needs zkv\n0.4.", "a 0.1 server", "before 0.3.0, it", "## Working with v0.2"])
def test_a_release_is_recognised(text):
    assert releases_in(text)


@pytest.mark.parametrize("text", ["0.1\nseconds", "0.1%", "127.0.0.1", "0.25", "`ttl_s=0.2`", f"zkv {CURRENT}"])
def test_other_numbers_are_allowed(text):
    assert not releases_in(text)
