"""`common_owner`, which lets a node check the rights for a batch without looking at each key (SAFETY 56)."""

from itertools import combinations

import pytest

from zkv.client.namespaces import stored_key
from zkv.core.keys import internal_key, pack_tuple
from zkv.core.namespaces import MARKER, common_owner, owner_of
from zkv.core.node.access.rights import MANY_KEYS, Denied, Rights
from zkv.core.users import User

OWN = ["", "a", "a:b", "\0", "\0zkv:n", "\0a:b:c:d:e:f:", "\1"]
KEYS = [
    stored_key(namespace, key)
    for namespace in (None, "a", "a.b", "ab")
    for key in (*OWN, *map(str.encode, OWN), pack_tuple(("a:b", 1)), pack_tuple((b"a", 1)))
] + [MARKER, f"{MARKER}a", f"{MARKER}:a:", internal_key(1, b"a:b")]


def test_common_owner_is_that_of_every_key():
    for batch in combinations(KEYS, 3):
        if (owner := common_owner(batch)) is not None:
            assert set(map(owner_of, batch)) == {owner}, batch


@pytest.mark.parametrize("namespace", ["", "shop"])
@pytest.mark.parametrize("keys", [["a", "b:c", "z"], [b"a", b"b:c", b"\xff"]])
def test_ordinary_batches_have_a_common_owner(namespace, keys):
    assert common_owner([stored_key(namespace or None, key) for key in keys]) == namespace


@pytest.mark.parametrize("other", [None, "a", "shop.eu", "shops", "z"])
def test_large_batch_needs_the_right_for_each_key(other):
    rights = Rights(User("name", 1, 1, {"shop": False}))
    keys = [stored_key("shop", str(number)) for number in range(MANY_KEYS)]
    rights.check_keys(keys, False)
    for batch, writes in ((keys, True), ([*keys, stored_key(other, "key"), *keys], False)):
        with pytest.raises(Denied):
            rights.check_keys(batch, writes)
