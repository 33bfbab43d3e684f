"""A session's id from before a login gives no access after it, and a logout ends every id."""

import pytest

from tests.process.integrations.support import django_site, log_in, visit
from tests.process.support import STEADY, eventually
from zkv import LocalCluster
from zkv.integrations.clients import close_all
from zkv.integrations.django import SessionStore
from zkv.integrations.starlette import store

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def url():
    with LocalCluster(nodes=1, shards=4, **STEADY) as cluster:
        yield cluster.manager
        close_all()


def change(url, token, **items):
    return visit(url, token, lambda session: session.update(items))[1]


def contents(url, token):
    return visit(url, token)[0]


def test_id_from_before_a_login_sees_only_the_old_contents_even_after_a_write(url):
    planted = change(url, "", language="en")
    logged_in = change(url, planted, user="ada")
    assert contents(url, planted) == {"language": "en"}
    assert contents(url, change(url, planted, language="fr")) == {"language": "fr"}
    assert contents(url, logged_in) == {"language": "en", "user": "ada"}


def test_removal_that_completes_a_login_does_not_reach_the_earlier_id(url):
    first = change(url, "", user="ada", needs_code=True)
    _, second = visit(url, first, lambda session: session.pop("needs_code"))
    assert (contents(url, first), contents(url, second)) == ({"user": "ada", "needs_code": True}, {"user": "ada"})


def test_parallel_requests_stay_logged_in_whichever_cookie_the_browser_keeps(url):
    first = change(url, "", user="ada")
    for page in range(3):
        assert contents(url, change(url, first, page=page)) == {"user": "ada", "page": page}


@pytest.mark.parametrize("message", [{}, {"message": "Goodbye"}])
def test_logout_ends_all_ids_of_the_session(url, message):
    def log_out(session):
        session.clear()
        session.update(message)

    first = change(url, "", user="ada")
    second = change(url, first, page=1)
    parallel = change(url, first, page=2)
    _, last = visit(url, second, log_out)
    assert [contents(url, token) for token in (first, second, parallel, last)] == [{}, {}, {}, message]


def test_id_lasts_until_the_browser_has_sent_the_next_one(url, monkeypatch):
    monkeypatch.setattr(store, "GRACE_S", 0.001)
    first = change(url, "", user="ada")
    second = change(url, first, page=1)
    assert contents(url, first) == {"user": "ada"}
    assert contents(url, second) == {"user": "ada", "page": 1}
    eventually(lambda: not contents(url, first), "the first id has expired")
    assert contents(url, second) == {"user": "ada", "page": 1}


@pytest.mark.parametrize("log_out", [lambda session: session.pop("user"), lambda session: session.update(user=None)])
def test_id_that_has_lost_an_item_expires_without_a_further_request(url, monkeypatch, log_out):
    monkeypatch.setattr(store, "GRACE_S", 0.001)
    first = change(url, "", user="ada", language="en")
    visit(url, first, log_out)
    eventually(lambda: not contents(url, first), "the first id has expired")


def test_django_ends_the_id_from_before_a_login(url):
    with django_site(url):
        anonymous = SessionStore()
        anonymous["language"] = "en"
        anonymous.save()
        session = SessionStore(anonymous.session_key)
        session.cycle_key()  # as django.contrib.auth.login does
        log_in(session)
        session.save()
        assert SessionStore(anonymous.session_key).load() == {}
        assert SessionStore(session.session_key).load() == {"language": "en", "user": "ada"}
