"""The verbs of a deque. Each member is a *position* with its value, and the positions sort in the order of the items.

A position is a number in 8 bytes. That of an item which was inserted between two others may continue with a fraction.
Invariant: an item keeps its position for as long as it stays. An operation that takes several calls therefore names
the *rest* of its items by their positions, and meets each item that stays once, whatever happens between the calls.

The header's cursor is the number in the position of the first item.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final
from zlib import crc32

from zkv.core.keys import END
from zkv.core.node.collections.collection import FIRST, CallFailed, Collection, leading_page
from zkv.core.node.storage.recent_pops import Place, Pops
from zkv.core.protocol import wire
from zkv.core.protocol.collections import BRIEF_ITEMS, MAX_ITEMS, is_text_or_number
from zkv.core.protocol.spellings import spellings_of

_NUMBER_BYTES: Final = 8
_ZERO: Final = 2**62
"""The number in the position whose cursor is 0."""
_DIGIT_BYTES: Final = 4
"""A fraction grows by this many bytes when there is no room between two positions."""
_STRIDE: Final = 2**16
_HALF: Final = b"\x80".ljust(_DIGIT_BYTES, b"\0")
_FAR: Final = 2**40
"""The items of an ended generation return this much further out, because they are older than all of the present one."""
_NOTED_POSITION_BYTES: Final = 64

Rest = tuple[int, bytes, bytes]
"""(generation, low, high): the items from the position `low` up to but excluding `high`."""


# --- positions --------------------------------------------------------------------------------------------------------


def _position(cursor: int) -> bytes:
    return (cursor + _ZERO).to_bytes(_NUMBER_BYTES)


def _cursor(position: bytes) -> int:
    return int.from_bytes(position[:_NUMBER_BYTES]) - _ZERO


def _between(low: bytes, high: bytes) -> bytes:
    """Return a position between two others.

    The longer one is probably the latest insert. Staying close to it leaves room for a run of inserts on its other
    side, which halving the gap would use up after 32.
    """
    width = max(len(low), len(high))
    start, end = (int.from_bytes(position.ljust(width, b"\0")) for position in (low, high))
    if end - start == 1:
        return start.to_bytes(width) + _HALF
    step = (end - start) // 2
    if len(low) != len(high):
        step = min(step, _STRIDE)
    middle = start + step if len(low) > len(high) else end - step
    return middle.to_bytes(width)


def _at(deque: Collection, index: int) -> bytes:
    """Return the position of an item, which must exist."""
    if index in (0, deque.length - 1):
        return deque.select(FIRST, END, 1, reverse=index > 0)[0]
    return deque.nth(FIRST, index)


def _positions(deque: Collection, indices: range) -> list[bytes]:
    """Return the positions of the first of `indices` that fit into a page."""
    indices = indices[:MAX_ITEMS]
    if len(indices) < 2:
        return [_at(deque, index) for index in indices]
    if abs(indices.step) > 1:
        return leading_page(deque.each_nth(FIRST, indices))
    first = _at(deque, indices.start)
    bounds = (first, END) if indices.step > 0 else (FIRST, first + b"\0")
    return deque.page(*bounds, len(indices), reverse=indices.step < 0)


def _generation(deque: Collection) -> int:
    """Return the generation that a rest names. The commit of a transaction must find the rests of its evaluations."""
    return 0 if deque.is_new else deque.generation


def _indices(deque: Collection, wanted: slice, rest: Rest | None) -> range:
    """Return the indices of a slice, or if an earlier call has begun with it, those of its rest."""
    if rest is None:
        return range(deque.length)[wanted]
    generation, low, high = rest
    first = deque.count(FIRST, low)
    low = max(low, FIRST)
    end = 0  # the rest of another generation is empty
    if generation == _generation(deque):
        end = first + deque.count(low, high)
    return range(first, end)[:: wanted.step]


def _rest(deque: Collection, indices: range) -> Rest | None:
    """Return how a later call finds the items at `indices`, or None if there are none."""
    if not indices:
        return None
    deque.is_partial = True
    low, high = sorted((indices[0], indices[-1]))
    return _generation(deque), _at(deque, low), _at(deque, high) + b"\0"


def _read(deque: Collection, indices: range) -> tuple[list[bytes], list[Any]]:
    """Return the positions and the values of the first of `indices` that fit into a page."""
    positions = _positions(deque, indices)
    values = deque.values(positions)
    return positions[: len(values)], values


def _delete(deque: Collection, positions: Sequence[bytes]) -> None:
    deque.delete_items(positions)
    if positions and deque.length and _cursor(min(positions)) == deque.cursor:
        deque.cursor = _cursor(_at(deque, 0))


# --- reads ------------------------------------------------------------------------------------------------------------


def page(deque: Collection, start: int | None, stop: int | None, step: int) -> tuple[list[Any], int | None]:
    """Return the first values of a slice, and the index at which the slice continues, or None."""
    indices = range(deque.length)[start:stop:step]
    _, values = _read(deque, indices)
    deque.is_unmet = not indices
    deque.is_partial = len(values) < len(indices)
    next_index = indices[len(values)] if deque.is_partial else None
    return values, next_index


def scan(
    deque: Collection, start: int | None, stop: int | None, step: int, rest: Rest | None
) -> tuple[list[Any], Rest | None]:
    """Return the next values of a slice, and its rest."""
    indices = _indices(deque, slice(start, stop, step), rest)
    _, values = _read(deque, indices)
    return values, _rest(deque, indices[len(values) :])


def _matches(values: Sequence[Any], sought: Any) -> list[int]:
    """Return the indices of the values that equal `sought`. A list stands for the spellings of its only text."""
    if type(sought) is not list:
        return [at for at, value in enumerate(values) if value == sought]
    spellings = spellings_of(sought[0])
    return [at for at, value in enumerate(values) if value in spellings and type(value) is not bool]


def index(
    deque: Collection, value: Any, start: int | None, stop: int | None, rest: Rest | None
) -> tuple[int | None, Rest | None]:
    """Search the next page of a slice. Return the first index of `value` or None, and the rest."""
    indices = _indices(deque, slice(start, stop), rest)
    _, values = _read(deque, indices)
    found = _matches(values, value)
    if found:
        return indices[found[0]], None
    deque.is_unmet = True
    return None, _rest(deque, indices[len(values) :])


def count(deque: Collection, value: Any, rest: Rest | None) -> tuple[int, Rest | None]:
    """Return how often `value` occurs in the next page, and the rest."""
    values, rest = scan(deque, None, None, 1, rest)
    return len(_matches(values, value)), rest


# --- writes -----------------------------------------------------------------------------------------------------------


def _discard(deque: Collection, most: int, *, at_right: bool) -> None:
    _delete(deque, deque.select(FIRST, END, most, reverse=at_right))


def push(deque: Collection, values: Sequence[Any], left: bool, maxlen: int | None) -> int:
    """Add values at one end, discard the items beyond `maxlen` at the other, and return the new length.

    A deque that was much longer than `maxlen` shrinks by at most `MAX_ITEMS` in each call.
    """
    for value in values:
        deque.check_size(b"", value)
    if left:
        cursor = deque.cursor - 1
    elif deque.length:
        cursor = _cursor(_at(deque, deque.length - 1)) + 1
    else:
        cursor = deque.cursor
    if maxlen is not None:
        excess = deque.length + len(values) - maxlen
        if excess > 0:
            _discard(deque, min(excess, len(values) + MAX_ITEMS), at_right=left)
            if not deque.length:  # the first of the new values may be beyond `maxlen` too
                values = values[max(0, len(values) - maxlen) :]
    direction = -1 if left else 1
    for offset, value in enumerate(values):
        deque.put(_position(cursor + direction * offset), value)
    if left:
        deque.cursor = cursor + 1 - len(values)
    elif not deque.length:
        deque.cursor = cursor
    deque.length += len(values)
    return deque.length


def insert(deque: Collection, index: int, value: Any, maxlen: int | None) -> int | None:
    """Add a value before an index, and return the new length. Return None if the deque has `maxlen` items."""
    if maxlen is not None and deque.length >= maxlen:
        deque.is_unmet = True
        return None
    index = len(range(deque.length)[:index])
    if index in (0, deque.length):
        return push(deque, [value], index == 0, None)
    position = _between(_at(deque, index - 1), _at(deque, index))
    deque.check_size(position, value)
    deque.put(position, value)
    deque.length += 1
    return deque.length


def replace(deque: Collection, index: int, value: Any) -> bool:
    """Replace the item at an index, and return whether there is one."""
    deque.check_size(b"", value)
    deque.is_unmet = not -deque.length <= index < deque.length
    if not deque.is_unmet:
        deque.put(_at(deque, index % deque.length), value)
    return not deque.is_unmet


def pop(deque: Collection, left: bool) -> Any:
    """Remove and return the item at one end, or return None."""
    wanted = 2 if left else 1  # at the left, the next item gives the new cursor
    ends = deque.select(FIRST, END, wanted, reverse=not left)
    if not ends:
        deque.is_unmet = True
        return None
    value = deque.get(ends[0])
    _note_pop(deque, left, ends, [value])
    deque.delete_items(ends[:1])
    if left:
        deque.cursor = _cursor(ends[-1])
    return value


def _from_end(deque: Collection, left: bool) -> range:
    """Return all indices, beginning at one end."""
    indices = range(deque.length)
    return indices if left else indices[::-1]


def pop_many(deque: Collection, left: bool, most: int) -> list[Any]:
    """Remove and return a page of up to `most` items from one end, the outermost first."""
    positions, values = _read(deque, _from_end(deque, left)[: min(most, BRIEF_ITEMS)])
    _note_pop(deque, left, positions, values)
    _delete(deque, positions)
    return values


def pop_text(deque: Collection, left: bool) -> list[Any]:
    """Do what `pop_many` does for one item, but fail with WRONG_TYPE unless it is text or a number (SAFETY 52)."""
    positions, values = _read(deque, _from_end(deque, left)[:1])
    if not all(map(is_text_or_number, values)):
        raise CallFailed(wire.WRONG_TYPE)
    _note_pop(deque, left, positions, values)
    _delete(deque, positions)
    return values


def remove(
    deque: Collection, value: Any, most: int | None, reverse: bool, rest: Rest | None
) -> tuple[int, Rest | None]:
    """Remove `value` up to `most` times from the next page. Return how often it was removed, and the rest."""
    step = -1 if reverse else 1
    indices = _indices(deque, slice(None, None, step), rest)
    positions, values = _read(deque, indices)
    found = _matches(values, value)[:most][:BRIEF_ITEMS]
    searched = found[-1] + 1 if len(found) == BRIEF_ITEMS else len(values)
    rest = None if len(found) == most else _rest(deque, indices[searched:])
    _delete(deque, [positions[at] for at in found])
    deque.is_unmet = not found
    return len(found), rest


def _kept_length(start: int | None, stop: int | None) -> int:
    """Return n for the slices of the first n and the last n items, and 0 for any other."""
    if stop is None:
        return max(-(start or 0), 0)
    return 0 if start else max(stop, 0)


def trim(
    deque: Collection, start: int | None, stop: int | None, rests: Sequence[Rest | None] | None
) -> tuple[int, list[Rest | None] | None]:
    """Remove a page of the items outside a slice. Return their number, and the rests at the left and the right."""
    if rests is not None:
        left, right = (_indices(deque, slice(None), rest) if rest else range(0) for rest in rests)
        # After pops, the rests may hold new items or ones that a trim would now keep.
        excess = max(deque.length - _kept_length(start, stop), 0)
        left = left[:excess]
        right = right[max(len(right) + len(left) - excess, 0) :]
    else:
        kept = range(deque.length)[start:stop]
        if not kept:
            return deque.clear(), None
        left = range(kept.start)
        right = range(kept.stop, deque.length)
    at_left = _positions(deque, left[:BRIEF_ITEMS])
    at_right = _positions(deque, right[::-1][: BRIEF_ITEMS - len(at_left)])
    remaining = [_rest(deque, left[len(at_left) :]), _rest(deque, right[::-1][len(at_right) :])]
    _delete(deque, at_left + at_right)
    removed = len(at_left) + len(at_right)
    if not any(remaining):
        return removed, None
    return removed, remaining


# --- undoing pops (SAFETY 52) -----------------------------------------------------------------------------------------


def _note_pop(deque: Collection, left: bool, positions: Sequence[bytes], values: Sequence[Any]) -> None:
    deque.popped = [
        (crc32(packed), left, deque.generation, position)
        for position, packed in zip(positions, map(wire.pack, values), strict=False)
        if len(position) <= _NOTED_POSITION_BYTES
    ]


def put_back(deque: Collection, pops: Pops, values: Sequence[Any], left: bool) -> int:
    """Do what `push` does, but give each value the place from which it was last popped, if that is known."""
    vacant: dict[int, list[Place]] = {}
    checksums = [crc32(wire.pack(value)) for value in values]
    wanted = {(checksum, left) for checksum in checksums}
    for place, returned_at in pops.places.items():
        checksum, was_left, _, _ = place
        if (checksum, was_left) not in wanted:
            continue
        if returned_at is None or returned_at not in deque:
            vacant.setdefault(checksum, []).append(place)
    for value, checksum in zip(values, checksums, strict=True):
        places = vacant.get(checksum, [])
        position = _free_position(deque, places[-1]) if places else None
        if position is None:
            push(deque, [value], left, None)
            continue
        deque.check_size(position, value)
        deque.put(position, value)
        deque.cursor = min(deque.cursor, _cursor(position)) if deque.length else _cursor(position)
        deque.length += 1
        pops.places[places.pop()] = position
    return deque.length


def _free_position(deque: Collection, place: Place) -> bytes | None:
    """Return the position for the item of a place, or None. If a push has taken it, the item goes just inside that."""
    _, left, generation, position = place
    if generation != deque.generation:
        cursor = _cursor(position)
        if abs(cursor) > _ZERO // 2:
            return None
        cursor += -_FAR if left else _FAR
        position = _position(cursor) + position[_NUMBER_BYTES:]
    if position in deque:
        if not left:
            position = (int.from_bytes(position) - 1).to_bytes(len(position))
        position += _HALF
    return None if position in deque else position
