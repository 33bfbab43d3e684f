"""The memory of a primary's latest pops is bounded."""

from zkv.core.node.storage.recent_pops import MAX_KEYS, MAX_PLACES, PLACES_PER_KEY, RecentPops

PLACES = [(number, True, 1, b"") for number in range(MAX_PLACES)]


def test_busy_deque_keeps_its_latest_places_and_displaces_no_other():
    recent = RecentPops()
    recent.add("quiet", 7, PLACES[:1])
    recent.add("busy", 0, PLACES)
    assert recent.find("quiet").expires_ms == 7
    assert list(recent.find("busy").places) == PLACES[-PLACES_PER_KEY:]


def test_oldest_keys_are_forgotten():
    for most, places in ((MAX_KEYS, []), (MAX_PLACES // PLACES_PER_KEY, PLACES)):
        recent = RecentPops()
        for key in range(most + 1):
            recent.add(key, 0, places)
        assert [key for key in range(most + 1) if recent.find(key) is None] == [0]
