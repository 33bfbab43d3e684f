"""An exception from a signal handler is not mistaken for a value that cannot be decoded."""

import sys
from datetime import date
from itertools import count

import numpy as np
import pytest

from zkv.values import TYPED


class SoftTimeLimit(Exception):
    pass


@pytest.mark.parametrize("value", [[(1, {2})], date(2026, 1, 2), {"array": np.arange(3)}], ids=repr)
def test_exception_at_any_call_of_the_decoder_reaches_the_caller(value):
    encoded = TYPED.encode(value)
    TYPED.decode(encoded)  # imports what it needs
    for point in count():
        calls = count()

        def interrupt(frame, event, _, calls=calls, point=point):
            if event == "call" and next(calls) == point:
                raise SoftTimeLimit

        sys.setprofile(interrupt)
        try:
            TYPED.decode(encoded)
        except SoftTimeLimit:
            continue
        finally:
            sys.setprofile(None)
        break
    assert next(calls) == point > 2
