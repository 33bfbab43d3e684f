"""The kombu transport `zkv://`, which makes zkv a Celery broker (see docs/guide/celery.md).

Each message is a job in a work queue. A background thread keeps the job hidden until the message is acknowledged, so it
is redelivered only if its consumer exits, or is paused or disconnected for half of `hide_s`.

Importing this package registers the scheme. So does the entry point in `zkv_kombu`, which Celery loads by itself.

transport       `Transport`, which reads the options and stands for a connection
channel         `Channel`, which implements kombu's operations with the modules below
session         the state of a connection in one process
topology        queues and bindings: their keys, their expiry, and their repair after a flush
messages        the stored form of a message, and its expiry
priorities      which priority is the highest
keeper          unacknowledged messages, and the thread that renews what a connection holds
receiver        decides which queue to take from, and how much
event_loop      delivers messages in kombu's event loop, which a Celery worker runs
celery_worker   what a Celery worker needs beyond kombu's interface
"""

from kombu.transport import TRANSPORT_ALIASES

from zkv._release import require_same_release
from zkv.integrations.kombu.channel import Channel
from zkv.integrations.kombu.topology import EXCHANGES, QUEUES
from zkv.integrations.kombu.transport import Transport

require_same_release(__name__)

__all__ = ["EXCHANGES", "QUEUES", "Channel", "Transport"]

TRANSPORT_ALIASES["zkv"] = f"{__name__}:Transport"
