"""Mutations that edit source text break when the code is reworded, so their number may only fall."""

from unittest.mock import Mock

from tests.simulator.mutations.blind_catalog import MUTATIONS
from tests.simulator.mutations.patch import Patch

MOST_TEXT_EDITS = 47
"""Lower this when you convert a mutation."""


def edits_text(mutation):
    patch = Mock(Patch)
    mutation(patch)
    return patch.edit.called


def test_number_of_mutations_that_edit_text_does_not_grow():
    count = sum(map(edits_text, MUTATIONS.values()))
    assert count <= MOST_TEXT_EDITS, "name the condition as a function, and replace that with `Patch.set`"
