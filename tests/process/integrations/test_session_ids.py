"""A session's id from before a login gives no access after it, and a logout ends every id."""

import secrets
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.process.integrations.support import django_site, log_in, visit, visit_page
from tests.process.support import WAIT_S, eventually
from zkv import Client, LocalCluster, ZkvError
from zkv.codecs import PickleCodec
from zkv.integrations.clients import close_all
from zkv.integrations.django import SessionStore
from zkv.integrations.starlette import store
from zkv.integrations.starlette.common import hashed
from zkv.integrations.starlette.contents import Session

pytestmark = [pytest.mark.process, pytest.mark.every_commit]


@pytest.fixture(scope="module")
def url():
    with LocalCluster(nodes=1, shards=4) as cluster:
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


def test_replacing_the_session_in_the_scope_is_a_logout(url):
    token = change(url, "", user="ada")
    visit_page(url, token, lambda request: request.scope.update(session={}))
    assert contents(url, token) == {}


def test_undecodable_session_fails_only_the_pages_that_use_it(url):
    with Client(url, timeout_s=WAIT_S, codec=PickleCodec()) as kv:
        kv.put(f"starlette:session:session:{hashed('pickled')}", {"pages": range(3)})
    assert visit_page(url, "pickled", lambda request: request.headers)[1] is None
    with pytest.raises(ZkvError, match="codec"):
        visit(url, "pickled")


def test_id_lasts_until_the_browser_has_sent_the_next_one(url, monkeypatch):
    monkeypatch.setattr(store, "GRACE_S", 0.001)
    first = change(url, "", user="ada")
    second = change(url, first, page=1)
    assert contents(url, first) == {"user": "ada"}
    assert contents(url, second) == {"user": "ada", "page": 1}
    eventually(lambda: not contents(url, first), "the first id has expired")
    assert contents(url, second) == {"user": "ada", "page": 1}


@pytest.mark.parametrize("remove", [lambda session: session.pop("flash"), lambda session: session.update(flash=None)])
def test_lost_response_to_the_removal_of_an_item_logs_nobody_out(url, monkeypatch, remove):
    monkeypatch.setattr(store, "GRACE_S", 0.001)
    first = change(url, "", user="ada", flash="Welcome")
    visit(url, first, remove)
    time.sleep(0.1)
    assert contents(url, first)["user"] == "ada"


def test_request_that_only_extends_the_session_does_not_undo_a_parallel_login(url):
    first = change(url, "", language="en")
    assert visit(url, first, Session.mark_modified)[1] == first
    change(url, first, user="ada")
    assert visit(url, first, Session.mark_modified)[1] is None


def test_session_is_extended_again_after_a_lost_response(url, monkeypatch):
    monkeypatch.setattr(store, "GRACE_S", 0.001)
    first = change(url, "", user="ada")
    change(url, first, page=1)
    eventually(lambda: visit(url, first, Session.mark_modified)[1] == first, "the cookie is set again")


@pytest.fixture
def plain_id(url):
    """The id of a session that was stored without versions."""
    token = secrets.token_urlsafe(32)
    with Client(url, timeout_s=WAIT_S) as kv:
        kv.put(f"starlette:session:session:{hashed(token)}", {"user": "ada"}, ttl_s=600)
    return token


def test_id_without_versions_lasts_until_the_browser_has_sent_the_next_one(url, plain_id, monkeypatch):
    monkeypatch.setattr(store, "GRACE_S", 0.001)
    change(url, plain_id, page=1)
    parallel = change(url, plain_id, page=2)
    assert contents(url, plain_id) == {"user": "ada"}
    assert contents(url, parallel) == {"user": "ada", "page": 2}
    eventually(lambda: not contents(url, plain_id), "the first id has expired")
    assert contents(url, parallel) == {"user": "ada", "page": 2}


@pytest.mark.parametrize("used", range(3))
def test_logout_ends_an_id_without_versions_and_its_successors(url, plain_id, used):
    tokens = [plain_id, change(url, plain_id, page=1), change(url, plain_id, page=2)]
    visit(url, tokens[used], Session.clear)
    assert [contents(url, token) for token in tokens] == [{}, {}, {}]


def test_slow_request_does_not_undo_the_logout_of_an_id_without_versions(url, plain_id):
    def change_after_logout(session):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(visit, url, plain_id, Session.clear).result()
        session["page"] = 1

    assert visit(url, plain_id, change_after_logout)[1] is None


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
