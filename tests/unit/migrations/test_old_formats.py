"""A table of users has the same digest in both of its formats, and in every release."""

import pytest

from zkv.core.protocol import wire
from zkv.core.users import FORMAT, User, UserTable


@pytest.mark.parametrize(("namespace", "digest"), [("a", 883771785158274938), ("{a}", 2634892660322008092)])
def test_table_of_users_has_the_digest_that_earlier_releases_compute(namespace, digest):
    table = UserTable().with_user(User("shop", 77, 1, {namespace: True}, 1))
    number, *fields = wire.unpack(table.packed)
    assert (number, table.digest) == (FORMAT, digest)
    assert UserTable.unpacked(wire.pack([1, *fields])) == table
