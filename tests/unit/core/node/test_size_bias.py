"""LRU eviction prefers large keys to small ones, and makes no choice among keys of one size."""

import random

import pytest

from zkv.core.node.memory.size_bias import MEANS_PER_VICTIM, SizeBias


@pytest.mark.parametrize("size", [1, 200, 10**7])
def test_every_key_is_chosen_if_all_have_one_size(size):
    bias = SizeBias()
    assert all(bias.chooses(size) for _ in range(2000))


@pytest.mark.parametrize("scale", [1, 1000])
def test_keys_are_chosen_in_proportion_to_their_size(scale):
    bias, sizes = SizeBias(), random.Random(1).choices([200, 2000, 20_000], [70, 20, 10], k=20_000)
    chosen = [size for size in sizes if bias.chooses(size * scale)]
    for size in (200, 2000, 20_000):
        assert chosen.count(size) / sizes.count(size) == pytest.approx(size / 20_000, rel=0.3)


def test_one_huge_key_spares_the_small_ones_only_for_a_while():
    bias = SizeBias()
    assert bias.chooses(10**8)
    chosen = [bias.chooses(200) for _ in range(5000)]
    assert all(chosen[-1000:])


def test_hand_passes_few_keys_for_the_bytes_that_it_frees():
    bias, sizes = SizeBias(), random.Random(1).choices([200, 100_000], [999, 1], k=50_000)
    freed = sum(size for size in sizes if bias.chooses(size))
    assert freed > sum(sizes) / MEANS_PER_VICTIM
