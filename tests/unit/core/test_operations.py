"""The effect and the result of each operation (SAFETY 9), and the indexes of the operations table."""

from __future__ import annotations

from typing import Any

import pytest
from msgpack import ExtType

from zkv.core import operations
from zkv.core.operations import BLIND_WRITES, EVALUATIONS, INT_MAX, INT_MIN, NO_EXPIRY, Arguments
from zkv.core.protocol import wire

LIMIT_BYTES = 8
NOW_MS = 1000
PACKED = ExtType(1, b"\xc0")


def outcome(op: int, version: int, value: Any, given: Any = None, operand: int = 0) -> tuple[int, Any, Any]:
    """Return the status, what is written (a value, "deleted" or "nothing"), and the result."""
    status, changes, new, result, _ = EVALUATIONS[op](
        version, value, 0, Arguments(given, operand, 0, LIMIT_BYTES, NOW_MS)
    )
    return status, ("deleted" if new is None else new) if changes else "nothing", result


def expiry(op: int, value: Any, expires_ms: int, until_ms: int, given: Any = "v", operand: int = 7) -> int | None:
    """Return the expiry of the written entry, or None if nothing is written."""
    outcome = EVALUATIONS[op](7, value, expires_ms, Arguments(given, operand, until_ms, LIMIT_BYTES, NOW_MS))
    return outcome.expires_ms if outcome.changes else None


@pytest.mark.parametrize(
    ("op", "version", "value", "given", "operand", "expected"),
    [
        (operations.GET, 7, "v", None, 0, (wire.OK, "nothing", "v")),
        (operations.GET, 7, None, None, 0, (wire.OK, "nothing", None)),
        (operations.EXISTS, 7, "v", None, 0, (wire.OK, "nothing", True)),
        (operations.EXISTS, 7, None, None, 0, (wire.OK, "nothing", False)),
        (operations.PUT, 0, None, "v", 0, (wire.OK, "v", None)),
        (operations.PUT_IF_ABSENT, 0, None, "v", 0, (wire.OK, "v", None)),
        (operations.PUT_IF_ABSENT, 7, None, "v", 0, (wire.OK, "v", None)),
        (operations.PUT_IF_ABSENT, 7, "old", "v", 0, (wire.UNMET, "nothing", None)),
        (operations.PUT_IF_PRESENT, 7, "old", "v", 0, (wire.OK, "v", None)),
        (operations.PUT_IF_PRESENT, 7, None, "v", 0, (wire.UNMET, "nothing", None)),
        (operations.PUT_IF_VERSION, 7, "old", "v", 7, (wire.OK, "v", None)),
        (operations.PUT_IF_VERSION, 8, "old", "v", 7, (wire.UNMET, "nothing", None)),
        (operations.PUT_IF_VERSION, 8, "old", "v", 0, (wire.UNMET, "nothing", None)),
        (operations.PUT_IF_VERSION, 0, None, "v", 0, (wire.OK, "v", None)),
        (operations.PUT_IF_VERSION, 7, None, "v", 0, (wire.OK, "v", None)),  # 0 stands for any missing key
        (operations.PUT_IF_VERSION, 7, None, "v", 7, (wire.OK, "v", None)),  # the tombstone's version
        (operations.PUT_IF_VERSION, 7, None, "v", 6, (wire.UNMET, "nothing", None)),
        (operations.DELETE, 7, "old", None, 0, (wire.OK, "deleted", None)),
        (operations.DELETE, 7, None, None, 0, (wire.UNMET, "nothing", None)),
        (operations.DELETE_IF_VERSION, 7, "old", None, 7, (wire.OK, "deleted", None)),
        (operations.DELETE_IF_VERSION, 8, "old", None, 7, (wire.UNMET, "nothing", None)),
        (operations.DELETE_IF_VERSION, 7, None, None, 7, (wire.UNMET, "nothing", None)),
        (operations.INCR, 0, None, 5, 0, (wire.OK, 5, 5)),
        (operations.INCR, 7, 2, -5, 0, (wire.OK, -3, -3)),
        (operations.INCR, 7, 2, 0.5, 0, (wire.OK, 2.5, 2.5)),
        (operations.INCR, 7, 2.5, 1, 0, (wire.OK, 3.5, 3.5)),
        (operations.INCR, 7, INT_MAX - 1, 1, 0, (wire.OK, INT_MAX, INT_MAX)),
        (operations.INCR, 7, INT_MAX, 1, 0, (wire.TOO_LARGE, "nothing", None)),
        (operations.INCR, 7, INT_MIN, -1, 0, (wire.TOO_LARGE, "nothing", None)),
        (operations.INCR, 7, True, 1, 0, (wire.WRONG_TYPE, "nothing", None)),
        (operations.INCR, 7, 1, "1", 0, (wire.WRONG_TYPE, "nothing", None)),
        (operations.INCR, 7, "1", 1, 0, (wire.WRONG_TYPE, "nothing", None)),
        (operations.INCR, 7, PACKED, 1, 0, (wire.WRONG_TYPE, "nothing", None)),
        (operations.INCR_INTEGER, 0, None, 5, 0, (wire.OK, 5, 5)),
        (operations.INCR_INTEGER, 7, "-41", -1, 0, (wire.OK, -42, -42)),
        (operations.INCR_INTEGER, 7, b"0", 1, 0, (wire.OK, 1, 1)),
        (operations.INCR_INTEGER, 7, 2.0**62, 1, 0, (wire.OK, 2**62 + 1, 2**62 + 1)),
        (operations.INCR_INTEGER, 7, str(INT_MIN), 0, 0, (wire.OK, INT_MIN, INT_MIN)),
        (operations.INCR_INTEGER, 7, 2**63 - 2, 1, 0, (wire.OK, 2**63 - 1, 2**63 - 1)),
        (operations.INCR_INTEGER, 7, 2**63 - 1, 1, 0, (wire.TOO_LARGE, "nothing", None)),
        (operations.INCR_INTEGER, 7, INT_MIN, -1, 0, (wire.TOO_LARGE, "nothing", None)),
        (operations.INCR_INTEGER, 7, 1, 1.0, 0, (wire.WRONG_TYPE, "nothing", None)),
        (operations.APPEND, 0, None, "ab", 0, (wire.OK, "ab", 2)),
        (operations.APPEND, 7, "ab", "cd", 0, (wire.OK, "abcd", 4)),
        (operations.APPEND, 7, b"ab", b"cd", 0, (wire.OK, b"abcd", 4)),
        (operations.APPEND, 7, "ab", b"cd", 0, (wire.WRONG_TYPE, "nothing", None)),
        (operations.APPEND, 7, 5, "cd", 0, (wire.WRONG_TYPE, "nothing", None)),
        (operations.APPEND, 7, "ab", 5, 0, (wire.WRONG_TYPE, "nothing", None)),
        (operations.APPEND, 7, PACKED, "cd", 0, (wire.WRONG_TYPE, "nothing", None)),
        (operations.APPEND, 7, "abcd", "efgh", 0, (wire.OK, "abcdefgh", 8)),
        (operations.APPEND, 7, "abcd", "efghi", 0, (wire.TOO_LARGE, "nothing", None)),
        (operations.APPEND, 7, "éé", "éé", 0, (wire.OK, "éééé", 4)),  # eight bytes of UTF-8
        (operations.APPEND, 7, "éé", "ééé", 0, (wire.TOO_LARGE, "nothing", None)),
        (operations.GETSET, 7, "old", "v", 0, (wire.OK, "v", "old")),
        (operations.GETSET, 7, None, "v", 0, (wire.OK, "v", None)),
    ],
)
def test_operation_has_expected_outcome(
    op: int, version: int, value: Any, given: Any, operand: int, expected: tuple[int, Any, Any]
) -> None:
    assert outcome(op, version, value, given, operand) == expected


@pytest.mark.parametrize(
    "value",
    [
        *["+1", "01", "-0", "1.0", "1e3", "1_0", "١"],
        "",
        " 1",
        "1\n",
        "9" * 5000,
        str(2**63),
        b"\xb2",
        b"1" * 21,
        2**63,
        0.5,
        1e19,
        float("inf"),
        float("nan"),
        True,
        PACKED,
    ],
)
def test_incr_integer_refuses_what_is_no_signed_integer(value):
    assert outcome(operations.INCR_INTEGER, 1, value, -1)[0] == wire.WRONG_TYPE


def test_incr_refuses_non_finite_sum() -> None:
    assert outcome(operations.INCR, 1, 1.5e308, 1.5e308)[0] == wire.TOO_LARGE
    assert outcome(operations.INCR, 1, float("nan"), 1)[0] == wire.TOO_LARGE
    assert outcome(operations.INCR, 1, 2**63, 1e300)[0] == wire.OK


# --- expiries --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "op", [operations.PUT, operations.PUT_IF_PRESENT, operations.PUT_IF_VERSION, operations.GETSET, operations.TOUCH]
)
def test_overwrite_uses_requested_expiry(op: int) -> None:
    assert expiry(op, "old", 2000, 3000) == 3000
    assert expiry(op, "old", 2000, 0) == 0, "a write without a time to live clears the expiry"
    assert expiry(op, "old", 0, 3000) == 3000


def test_new_key_uses_requested_expiry() -> None:
    assert expiry(operations.PUT_IF_ABSENT, None, 0, 3000) == 3000
    assert expiry(operations.PUT_IF_ABSENT, None, 0, 0) == 0
    assert expiry(operations.PUT_IF_ABSENT, "old", 0, 3000) is None


@pytest.mark.parametrize(
    ("op", "value", "given"),
    [(operations.INCR, 5, 1), (operations.INCR_INTEGER, "1", 1), (operations.APPEND, "old", "new")],
)
def test_incr_and_append_keep_expiry(op: int, value: Any, given: Any) -> None:
    assert expiry(op, value, 2000, 0, given) == 2000
    assert expiry(op, value, 2000, 3000, given) == 2000, "these operations ignore a time to live"
    assert expiry(op, value, 0, 0, given) == 0
    assert expiry(op, None, 0, 0, given) == 0


@pytest.mark.parametrize("op", [operations.DELETE, operations.DELETE_IF_VERSION])
def test_tombstone_has_no_expiry(op: int) -> None:
    assert expiry(op, "old", 2000, 3000) == 0


@pytest.mark.parametrize("value", ["old", 0, "", b"", False, PACKED])
def test_touch_keeps_value(value: Any) -> None:
    args = Arguments(None, 0, 3000, 8, NOW_MS)
    status, changes, new, result, expires_ms = EVALUATIONS[operations.TOUCH](7, value, 2000, args)
    assert (status, changes, result, expires_ms) == (wire.OK, True, None, 3000)
    assert new is value


def test_touch_of_missing_key_is_unmet() -> None:
    assert outcome(operations.TOUCH, 7, None) == (wire.UNMET, "nothing", None)


@pytest.mark.parametrize(
    ("value", "expires_ms", "left"),
    [
        ("v", NOW_MS + 1, 1),
        ("v", NOW_MS, 0),
        ("v", NOW_MS - 500, 0),  # it expired during the step
        ("v", 2**63, 2**63 - NOW_MS),
        ("v", 0, NO_EXPIRY),
        (0, 0, NO_EXPIRY),
        (None, 0, None),
    ],
)
def test_ttl_returns_remaining_time(value: Any, expires_ms: int, left: int | None) -> None:
    found = EVALUATIONS[operations.TTL](7, value, expires_ms, Arguments(None, 0, 0, 8, NOW_MS))
    assert found == (wire.OK, False, None, left, 0)


def test_every_operation_except_replica_and_shard_reads_has_evaluation() -> None:
    others = operations.REPLICA_READS | operations.SHARD_READS | operations.PACKED | operations.DUMP_CONTROL
    others |= {*operations.CACHED_READS, operations.HOLD}
    assert EVALUATIONS.keys() == operations.TABLE.keys() - others - {operations.RANGE}
    assert BLIND_WRITES <= operations.WRITES


def test_only_writes_that_take_ttl_set_expiry() -> None:
    assert operations.TAKES_TTL <= operations.WRITES
    for op in operations.WRITES & set(EVALUATIONS) - operations.TAKES_TTL:
        for value in ("v", 5, None):
            assert expiry(op, value, 0, 3000, value or "v") in (None, 0)


# --- indexes of the table ---------------------------------------------------------------------------------------------

STORED = ("old", b"old", 5, PACKED)
ARGUMENTS = [Arguments(given, operand, 3000, LIMIT_BYTES, NOW_MS) for given in ("old", 1) for operand in (0, 7)]


@pytest.mark.parametrize("op", EVALUATIONS, ids=operations.label_of)
def test_needs_value_holds_exactly_the_operations_that_depend_on_the_value(op):
    """The node passes a placeholder for a spilled value to all other operations, so they must not look at it."""
    evaluate, placeholder = EVALUATIONS[op], ["spilled"]
    depends = any(
        evaluate(7, value, 2000, args) != evaluate(7, placeholder, 2000, args) for value in STORED for args in ARGUMENTS
    )
    assert (op in operations.NEEDS_VALUE) == depends


def test_replica_reads_need_the_value_and_shard_reads_do_not():
    assert operations.REPLICA_READS <= operations.NEEDS_VALUE
    assert operations.SHARD_READS.isdisjoint(operations.NEEDS_VALUE)


@pytest.mark.parametrize("op", EVALUATIONS, ids=operations.label_of)
def test_blind_writes_holds_exactly_the_operations_that_ignore_the_entry(op):
    evaluate = EVALUATIONS[op]
    entries = [(7, None, 0), *((version, value, 2000) for version in (7, 8) for value in STORED)]
    ignores = all(evaluate(*entry, args) == evaluate(0, None, 0, args) for entry in entries for args in ARGUMENTS)
    assert (op in BLIND_WRITES) == ignores


@pytest.mark.parametrize(
    ("options", "needs_value", "is_blind"),
    [({}, True, False), ({"reads": "metadata"}, False, False), ({"reads": "nothing"}, False, True)],
)
def test_add_derives_indexes_from_what_the_operation_reads(monkeypatch, options, needs_value, is_blind):
    for name, index in list(vars(operations).items()):
        if name.isupper() and type(index) in (dict, set):
            monkeypatch.setattr(operations, name, index.copy())
    op = operations.add(200, "new", EVALUATIONS[operations.PUT], effect="put", **options)
    assert (op in operations.NEEDS_VALUE, op in operations.BLIND_WRITES) == (needs_value, is_blind)
