"""Sessions and rate limits for Starlette and FastAPI, shared by all processes of a site (see docs/guide/frameworks.md).

sessions    `SessionMiddleware`, which reads and saves sessions
store       the ids of sessions, and their keys in the cluster
contents    the objects that an application gets as `request.session`
handlers    passes an error of the middleware to the application's exception handlers
limits      `rate_limit`
common      what sessions and limits share
"""

from zkv._release import require_same_release
from zkv.integrations.starlette.limits import rate_limit
from zkv.integrations.starlette.sessions import FORTNIGHT_S as FORTNIGHT_S
from zkv.integrations.starlette.sessions import SessionMiddleware, renew_session
from zkv.integrations.starlette.store import BOUND_ID_PREFIX as BOUND_ID_PREFIX

require_same_release(__name__)

__all__ = ["SessionMiddleware", "rate_limit", "renew_session"]
