"""A reply goes only to the connection that has sent the request (SAFETY 56)."""

import os
import socket

import pytest

from zkv.core.users import Removal, User, UserTable
from zkv.runtime.transport.identities import Identities
from zkv.runtime.transport.secret import CLIENT, MEMBER, Secret

SECRET = Secret(MEMBER, 1, bytes(range(32)))
SHOP = User("shop", 100, 1, {"shop": True})
KEYS = {role: SECRET.connector_keys(role).own.public for role in (MEMBER, CLIENT)} | {"user": SECRET.key_of(SHOP)}


@pytest.mark.parametrize("holder", KEYS)
@pytest.mark.parametrize(
    "table", [UserTable({"shop": SHOP}), UserTable({}, {101: Removal("old", 101, 2, 1)})], ids=["a user", "none left"]
)
def test_rule_56_no_reply_once_a_silent_peer_may_have_taken_the_route(holder, table):
    identities = Identities(SECRET)
    identities.use_table(UserTable({"shop": SHOP}), is_complete=True)
    with socket.socket() as first, socket.socket() as second:
        route = identities.route_of(b"route", identities.admit(KEYS[holder])[0], first.fileno())
        assert identities.may_reply(route)
        os.dup2(second.fileno(), first.fileno())  # the connection has ended, and another has its descriptor
        identities.use_table(table, is_complete=True)
        assert not identities.may_reply(route)
