"""Check a permission on each request of a Flask application, with cached reads.

The web server answers most checks from its own memory, but a cached read never returns an outdated value. When the call
that revokes a permission has returned, the very next request is refused, in every web server. If the cluster does not
answer, the application refuses the request with status 503 instead of trusting its cache.

    python examples/permissions.py
"""

import sys
import time

from zkv import Client, LocalCluster, TimedOut, Unavailable

try:
    from flask import Flask, abort, request
    from flask.testing import FlaskClient
except ImportError:
    sys.exit("this example needs Flask: pip install flask")

HITS = 100
WAIT_S = 60


def create_app(kv: Client) -> Flask:
    """Return an application that only the users with a key `reader:NAME` may use."""
    app = Flask(__name__)

    @app.before_request
    def check_permission() -> None:
        user = request.headers.get("X-User", "")  # a real application takes the user from its login session
        try:
            is_allowed = kv.exists(f"reader:{user}", read="cached")
        except (TimedOut, Unavailable):
            abort(503)
        if not is_allowed:
            abort(403)

    @app.get("/report")
    def report() -> dict[str, int]:
        return {"sales": 1200}

    return app


# --- what visitors and an administrator would do ----------------------------------------------------------------------


def visit(browser: FlaskClient, user: str) -> int:
    """Request the report as `user`, and return the status of the response."""
    return browser.get("/report", headers={"X-User": user}).status_code


def visit_until_cached(browser: FlaskClient, user: str, kv: Client) -> list[int]:
    """Repeat a request until the cache has answered `HITS` of its checks, and return the different statuses.

    This takes more than a second, because a key is not cached during the first second after a write.
    """
    statuses = set()
    enough, deadline = kv.stats()["cache hits"] + HITS, time.monotonic() + WAIT_S
    while kv.stats()["cache hits"] < enough:
        if time.monotonic() > deadline:
            sys.exit(f"the cache has not answered {HITS} checks within {WAIT_S} s")
        statuses.add(visit(browser, user))
    return sorted(statuses)


def main() -> None:
    # The options of the two clients differ, so they share neither a connection nor a cache, as in two processes.
    with (
        LocalCluster(nodes=3, replicas=2) as cluster,
        cluster.client(timeout_s=30, cache_bytes=2**20) as kv,
        cluster.client(timeout_s=30) as administrator,
    ):
        browser = create_app(kv).test_client()

        administrator.put("reader:ada", True)
        print(f"ada's statuses until {HITS} checks were answered from memory:", visit_until_cached(browser, "ada", kv))
        administrator.delete("reader:ada")
        print("the first request after her permission is revoked:", visit(browser, "ada"))

        print(f"bob's statuses until {HITS} checks were answered from memory:", visit_until_cached(browser, "bob", kv))
        administrator.put("reader:bob", True)
        print("the first request after his permission is granted:", visit(browser, "bob"))


if __name__ == "__main__":
    main()
