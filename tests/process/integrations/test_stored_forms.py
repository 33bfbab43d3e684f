"""The adapters read the caches and sessions that applications have stored. Never change these recorded entries."""

import pytest
from dogpile.cache import make_region

from tests.process.integrations.support import django_site, flask_cache, log_in, visit
from zkv import LocalCluster
from zkv.integrations.clients import client_at, close_all
from zkv.integrations.django import SessionStore

pytestmark = [pytest.mark.process, pytest.mark.every_commit]

DJANGO_SESSION = "feoxpw6ijqjdm629uaeh7taz3ybk5xve"
UNBOUND_ID = "ijj7Pw_1XKgZWQ1O9UJacjVwbfbTJrfC-WryAWL5xgU"
"""The id of a Starlette session that does not record its cookie's path and domain."""
STORED = {
    "cachelib::page": b"\x80\x05\x95\t\x00\x00\x00\x00\x00\x00\x00\x8c\x05flask\x94.",
    "cachelib:shop:page": b"\x80\x05\x95\x08\x00\x00\x00\x00\x00\x00\x00\x8c\x04shop\x94.",
    "django:cache:shop:1:page": b"\x80\x05\x95\n\x00\x00\x00\x00\x00\x00\x00\x8c\x06django\x94.",
    f"django:session:{DJANGO_SESSION}": "eyJ1c2VyIjoiYWRhIn0:1xl5Bx:LAG4RmDERP1I_fUGrxmri2ZaPSIjePhd3A4abdIaZ5M",
    "dogpile:value:page": (
        b'{"ct": 1799158033.5919898, "v": 2}|\x80\x04\x95\x0b\x00\x00\x00\x00\x00\x00\x00\x8c\x07dogpile\x94.'
    ),
    "starlette:session:session:a9f46a70425466d3948ee07c364a7c149595c52029db16e8372ed7d5104761c5": {"user": "ada"},
}
"""What the adapters of zkv 0.1 have written."""


@pytest.fixture
def url():
    with LocalCluster(nodes=1, replicas=1, shards=4) as cluster:
        client_at(cluster.manager).mput(STORED)
        yield cluster.manager
        close_all()


def test_caches_read_their_stored_entries(url):
    with django_site(url, KEY_PREFIX="shop") as cache:
        assert cache.get("page") == "django"
    assert flask_cache(url).get("page") == "flask"
    assert flask_cache(url, {"key_prefix": "shop"}, CACHE_KEY_PREFIX="shop").get("page") == "shop"
    assert make_region().configure("zkv", arguments={"manager": url}).get("page") == "dogpile"


def test_stored_sessions_stay_logged_in(url):
    with django_site(url):
        assert SessionStore(DJANGO_SESSION).load() == {"user": "ada"}
    assert visit(url, UNBOUND_ID, domain="shop.test")[0] == {"user": "ada"}
    assert visit(url, UNBOUND_ID, log_in, domain="shop.test")[1] == UNBOUND_ID
    _, changed = visit(url, UNBOUND_ID, lambda session: session.update(role="admin"), domain="shop.test")
    assert visit(url, changed, domain="shop.test")[0] == {"user": "ada", "role": "admin"}
    assert visit(url, UNBOUND_ID, domain="shop.test")[0] == {"user": "ada"}
    visit(url, changed, lambda session: session.clear(), domain="shop.test")
    assert visit(url, UNBOUND_ID, domain="shop.test")[0] == {}
