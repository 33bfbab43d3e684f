"""The counts and log lines of refused requests are bounded, however many users are refused."""

from tests.support.wording import check_wording
from zkv.core.node.access.refusals import LOGGED_USERS, Refusals
from zkv.core.users import MAX_USERS
from zkv.monitor.denials import denial_status


def test_log_names_the_most_refused_users_and_sums_up_the_rest():
    refusals = Refusals()
    for number in range(1, 101):
        for _ in range(number):
            refusals.add(f"user{number}", "no right")
    lines = refusals.take_log_lines()
    assert len(lines) == LOGGED_USERS + 1
    assert "user100" in lines[0]
    assert sum(int(line.split()[1]) for line in lines) == refusals.counts.total() == 5050
    check_wording("\n".join(lines))
    assert refusals.take_log_lines() == []


def test_counts_of_ever_new_users_are_bounded_and_keep_the_highest():
    refusals = Refusals()
    for user in ("frequent", "frequent", *map(str, range(3 * MAX_USERS))):
        refusals.add(user, "no right")
    assert len(refusals.counts) <= 2 * MAX_USERS
    assert refusals.counts["frequent"] == 2


def test_status_adds_up_the_nodes_and_accepts_those_without_refusals():
    total = denial_status([{"denied": {"a": 1, "b": 2}}, {"denied": {}}, {"denied": {"b": 3}}])["denied"]
    assert list(total.items()) == [("b", 5), ("a", 1)]
