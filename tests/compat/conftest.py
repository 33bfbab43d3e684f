"""These tests start real processes, and get the same isolation and checks for leftovers as those in tests/process."""

from tests.process.client.conftest import patient_client
from tests.process.conftest import nothing_is_left

__all__ = ["nothing_is_left", "patient_client"]
