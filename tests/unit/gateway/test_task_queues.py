"""Which commands the gateway regards as those of a task queue."""

from unittest.mock import Mock

import pytest

from zkv.gateway import server, table  # noqa: F401 - the server fills the table
from zkv.gateway.outages.task_queues import sender_of

WORKER = (
    "setex celery-task-meta-1 60 result",
    "setex shop_celery-task-meta-1 60 result",
    "zadd shopunacked_index 1 tag",
    "watch unacked",
    "evalsha digest 1 unacked_mutex token",
    "sadd _kombu.binding.emails member",
    "publish /0.celeryev/worker.heartbeat event",
    "hset rq:worker:first state busy",
    "watch arq:in-progress:1",
    "zrangebyscore emails -inf 1798563044000 LIMIT 0 100",
    "evalsha digest 2 {shop}:emails:wait {shop}:emails:stalled",
)
ANY_CLIENT = (
    "get celery-task-meta-1",
    "llen emails\x06\x163",
    "psubscribe /0.celery.pidbox",
    "rpush rq:queue:default 1",
    "hgetall rq:worker:first",
    "watch arq:job:1",
    "hgetall bull:emails:1",
    "hset huey.results.shop 1 result",
    "evalsha digest 1 huey.schedule.shop 1798563044",
    "eval source 2 shop:emails:wait shop:emails:marker",
)
OTHERS = (
    "ping",
    "get celery",
    "set page:a\x06\x16b html",
    "set page:a\x06\x163b html",
    "set page:\x00\x06\x163 html",
    "set cache rq:job:1",
    "get torq:1",
    "get messages:unacked",
    "set map:marker 1",
    'lpush emails {"body":"text"}',
    "zrangebyscore scores -inf 100 LIMIT 0 100",
    "evalsha digest 1 lock rq:job:1",
    "evalsha digest 0 job:stalled",
    "evalsha digest -1 rq:job:1",
    "evalsha digest 9",
    "evalsha digest 1 pages fetch 1798563044000 home 10",
)


def sender(*words):
    request = [word.encode() for word in words]
    return sender_of(table.find(request), request)


@pytest.mark.parametrize(("texts", "expected"), [(WORKER, "worker"), (ANY_CLIENT, "any client"), (OTHERS, None)])
def test_sender_follows_from_the_arguments(texts, expected):
    assert {text: sender(*text.split(" ")) for text in texts} == dict.fromkeys(texts, expected)


def test_message_that_celery_sends_is_recognized_in_any_queue():
    celery, dumps = pytest.importorskip("celery"), pytest.importorskip("kombu.utils.json").dumps
    with celery.Celery(broker="memory://", set_as_current=False) as app, app.connection_for_write() as connection:
        app.send_task("send", ["x" * 1000], queue="any name", connection=connection)
        message = connection.default_channel._get("any name")
    assert sender("lpush", "any name", dumps(message)) == "worker"


@pytest.mark.parametrize("operation", ["enqueue", "fetch", "ack", "nack", "requeue"])
def test_script_that_dramatiq_runs_is_recognized_in_any_namespace(operation):
    client = Mock()
    broker = pytest.importorskip("dramatiq.brokers.redis").RedisBroker(client=client, namespace="shop", middleware=[])
    broker._max_unpack_size = lambda: 1000
    getattr(broker, f"do_{operation}")("emails", "argument")
    call = client.register_script.return_value.call_args.kwargs
    words = ["evalsha", "digest", len(call["keys"]), *call["keys"], *call["args"]]
    assert sender(*map(str, words)) == ("any client" if operation == "enqueue" else "worker")
