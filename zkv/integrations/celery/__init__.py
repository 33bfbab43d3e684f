"""The Celery result backend `zkv://` (see docs/guide/celery.md).

backend         `ZkvBackend`, which stores results and lets callers wait for them
result_waits    the states of tasks, as the nodes push them
callbacks       runs the callbacks of `AsyncResult.then` under gevent and eventlet
chords          counts the finished parts of a chord, and sends its callback
"""

from zkv._release import require_same_release
from zkv.integrations.celery.backend import ZkvBackend

require_same_release(__name__)

__all__ = ["ZkvBackend"]
