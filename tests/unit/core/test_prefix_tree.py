"""A prefix tree finds exactly the prefixes that a comparison with each of them finds."""

import random

import pytest

from zkv.core.prefix_tree import PrefixTree


def random_key(rng):
    text = "".join(rng.choices("abc", k=rng.randrange(6)))
    return rng.choice((text, text.encode()))


def begins_with(key, prefix):
    return type(key) is type(prefix) and key.startswith(prefix)


def count_nodes(node):
    return sum(1 + count_nodes(child) for child in node.children.values())


@pytest.mark.parametrize("most", [2, 10, 200])
def test_tree_agrees_with_a_list_while_prefixes_come_and_go(most):
    rng, tree, prefixes = random.Random(most), PrefixTree(), []
    for _ in range(600):
        if prefixes and (len(prefixes) >= most or rng.random() < 0.3):
            tree.remove(prefixes.pop(rng.randrange(len(prefixes))))
        else:
            prefix = random_key(rng)
            assert tree.setdefault(prefix, prefix) == tree.setdefault(prefix, "another value") == prefix
            prefixes += [prefix] * (prefix not in prefixes)
        keys = [random_key(rng) for _ in range(rng.choice((1, 2, 20)))]
        rows = {prefix: [row for row, key in enumerate(keys) if begins_with(key, prefix)] for prefix in prefixes}
        selected = list(tree.select(keys))
        assert dict(selected) == {prefix: found for prefix, found in rows.items() if found}
        assert len(selected) == len(dict(selected))
        assert tree.matches(keys[0]) == sorted((prefix for prefix in prefixes if 0 in rows[prefix]), key=len)
        assert count_nodes(tree._root) <= 2 * len(prefixes)


def test_quick_search_rules_out_only_keys_without_a_prefix():
    tree = PrefixTree()
    for prefix in ("app:orders:1", "app:orders:2", "app:users:"):
        tree.setdefault(prefix, prefix)
    others = [f"app:photos:{number}" for number in range(100)]
    assert not any(map(tree.may_match, (others, [b"app:users:"], [])))
    for keys in ([*others, "app:orders:21"], [b"", *others[1:], "app:orders:2"]):
        assert list(tree.select(keys)) == [("app:orders:2", [100])]
