"""Tests of the exception hierarchy."""

from __future__ import annotations

import pickle

import pytest

import zkv
from zkv import errors
from zkv.cli.common.options import single_write_failure


def test_all_errors_derive_from_zkv_error_and_are_exported() -> None:
    assert issubclass(errors.UsageError, ValueError)
    for name in errors.__all__:
        assert issubclass(getattr(errors, name), errors.ZkvError)
        assert getattr(zkv, name) is getattr(errors, name)
    assert issubclass(zkv.LaunchError, errors.ZkvError)
    assert issubclass(zkv.AdminRefused, errors.UsageError)


def test_unreachable_advises_starting_cluster_or_manager() -> None:
    error = errors.unreachable("tcp://127.0.0.1:1", errors.NOT_LISTENING)
    for text in (str(error), str(single_write_failure(error))):
        assert "`zkv start --detach --port 1`" in text
    assert "with the same state" in str(errors.unreachable("tcp://db:1", errors.NOT_LISTENING))


@pytest.mark.parametrize("name", errors.__all__)
@pytest.mark.parametrize("outcome_unknown", [True, False])
def test_error_keeps_attributes_when_pickled(name: str, outcome_unknown: bool) -> None:
    error = getattr(errors, name)("why", outcome_unknown=outcome_unknown)
    back = pickle.loads(pickle.dumps(error))
    assert type(back) is type(error)
    assert str(back) == "why"
    assert back.outcome_unknown is outcome_unknown


def test_only_timed_out_defaults_to_unknown_outcome() -> None:
    assert errors.TimedOut("late").outcome_unknown
    assert not errors.Unavailable("nobody").outcome_unknown


def test_package_lists_exports_and_rejects_unknown_names() -> None:
    assert "Client" in dir(zkv)
    with pytest.raises(AttributeError, match="no_such_thing"):
        _ = zkv.no_such_thing
