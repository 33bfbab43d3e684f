"""An exception from a signal handler is not mistaken for a value or an attribute that cannot be encoded."""

import signal
import sys
from dataclasses import dataclass
from itertools import count

import pytest

from zkv import UsageError
from zkv._signals import is_interruption
from zkv.values.typed import Typed


class SoftTimeLimit(Exception):
    pass


@dataclass(unsafe_hash=True)
class Point:
    x: int


class Names(list):
    pass


class Codec:
    def encode(self, value):
        return b"encoded"

    def decode(self, data):
        return data


def point_with(attribute, x=1):
    point = Point(x)
    point.extra = attribute
    return point


VALUES = {
    "attribute": point_with([{"pair": (1, 2)}]),
    "attribute that may be a hash": point_with(2**40),
    "attribute for the codec": point_with(object()),
    "field for the codec": point_with("text", x=object()),
    "subclass for the codec": Names(["Ada"]),
}


@pytest.fixture(autouse=True)
def handler():
    def raise_limit(number, frame):
        raise SoftTimeLimit

    previous = signal.signal(signal.SIGUSR1, raise_limit)
    yield
    signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize("name", VALUES)
def test_signal_at_any_call_of_the_encoder_reaches_the_caller(name):
    typed = Typed(Codec())
    typed.encode(VALUES[name], 2**20)  # imports what it needs
    for point in count():
        calls = count()

        def interrupt(frame, event, _, calls=calls, point=point):
            is_generator = frame.f_code.co_name == "<genexpr>"  # Python ignores an exception while it closes one
            if event == "call" and not is_generator and next(calls) == point:
                signal.raise_signal(signal.SIGUSR1)

        raised = None
        sys.setprofile(interrupt)
        try:
            typed.encode(VALUES[name], 2**20)
        except (SoftTimeLimit, UsageError) as error:
            raised = error.__cause__ or error
        finally:
            sys.setprofile(None)
        if raised is None:
            break
        assert type(raised) is SoftTimeLimit
    assert next(calls) == point > 2


def test_error_that_is_its_own_cause_is_no_interruption():
    error = ValueError()
    error.__cause__ = error
    assert not is_interruption(error)
