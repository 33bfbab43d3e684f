"""Make click's test runner behave the same in all supported versions of click."""

from functools import partialmethod
from inspect import signature

from click.testing import CliRunner


def separate_stderr():
    """Capture standard error separately, which click before 8.2 does only on request."""
    if "mix_stderr" in signature(CliRunner).parameters:
        CliRunner.__init__ = partialmethod(CliRunner.__init__, mix_stderr=False)
