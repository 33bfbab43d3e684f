"""Use django-redis as Django's cache and session store, and channels_redis as its channel layers."""

import asyncio
import os

import django
from channels.layers import get_channel_layer
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache

URL = os.environ["REDIS_URL"]
LAYERS = {"default": "channels_redis.core.RedisChannelLayer", "pubsub": "channels_redis.pubsub.RedisPubSubChannelLayer"}


def use_cache():
    cache.set_many({"user:1": {"name": "Zoë"}, "user:2": [1.5], "hits": 1}, timeout=600)
    assert cache.get_many(["user:1", "user:2", "user:3"]) == {"user:1": {"name": "Zoë"}, "user:2": [1.5]}
    assert (cache.add("hits", 0), cache.incr("hits", 4), cache.decr("hits"), cache.get("hits")) == (False, 5, 4, 4)
    assert 0 < cache.ttl("hits") <= 600
    assert (cache.persist("hits"), cache.ttl("hits"), cache.touch("hits", 60)) == (True, None, True)
    assert sorted(cache.iter_keys("user:*")) == sorted(cache.keys("user:*")) == ["user:1", "user:2"]
    assert cache.delete_pattern("user:*") == 2
    with cache.lock("report", timeout=60):
        assert not cache.lock("report").acquire(blocking=False)

    session = SessionStore()
    session["cart"] = [7]
    session.save()
    assert SessionStore(session.session_key)["cart"] == [7]
    cache.clear()
    assert cache.keys("*") == []


async def until_subscribed(layer):
    """The Pub/Sub layer does not wait until its subscriptions are confirmed. They take effect in their order."""
    receiving = asyncio.create_task(layer.receive(channel := await layer.new_channel()))
    while not receiving.done():
        await layer.send(channel, {"type": "probe"})
        await asyncio.wait([receiving], timeout=0.5)


async def chat(layer):
    channels = [await layer.new_channel() for _ in range(2)]
    for channel in channels:
        await layer.group_add("room", channel)
    await until_subscribed(layer)
    await layer.group_send("room", {"type": "hello"})
    assert await asyncio.gather(*map(layer.receive, channels)) == [{"type": "hello"}] * 2
    await layer.group_discard("room", channels[0])
    await layer.group_send("room", {"type": "secret"})
    await layer.send(channels[0], {"type": "goodbye"})
    assert await asyncio.gather(*map(layer.receive, channels)) == [{"type": "goodbye"}, {"type": "secret"}]
    await layer.flush()


if __name__ == "__main__":
    settings.configure(
        SECRET_KEY="tests",
        CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL}},
        CHANNEL_LAYERS={name: {"BACKEND": backend, "CONFIG": {"hosts": [URL]}} for name, backend in LAYERS.items()},
    )
    django.setup()
    use_cache()
    for name in LAYERS:
        asyncio.run(chat(get_channel_layer(name)))
