"""Adapters that put zkv behind the interfaces of other frameworks. Nothing else in zkv imports them.

django      cache and session backends for Django
cachelib    a cache for cachelib and Flask-Caching
dogpile     a backend and a mutex for dogpile.cache
starlette   sessions and rate limits for Starlette and FastAPI
celery      a result backend for Celery
kombu       a transport for kombu, which makes zkv a Celery broker
optuna      a journal backend for Optuna
torch       a store and a rendezvous backend for torch.distributed
torchrun    the entry point of `torchrun --rdzv-backend=zkv`
clients     per-process clients that the adapters share

redis_options has the warnings about those settings of a Celery application that only Redis uses.
"""
