"""Queries that django-cacheops caches. Each counts as a job, and must use the database if the cache is away."""

import django
from django.apps import apps
from django.conf import settings
from django.core.management import call_command

from experiments.gateway.jobs.common import URL, note, produce


def query(number: int) -> None:
    """Run one of a few queries, so that there are both hits and misses."""
    apps.get_model("contenttypes.ContentType").objects.filter(pk=number // 3).count()
    note("ran", number)


if __name__ == "__main__":
    settings.configure(
        INSTALLED_APPS=["django.contrib.contenttypes", "cacheops"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "database"}},
        CACHEOPS={"contenttypes.*": {"ops": "all", "timeout": 600}},
        CACHEOPS_REDIS=URL,
        CACHEOPS_DEGRADE_ON_FAILURE=True,
    )
    django.setup()
    call_command("migrate")
    produce(query)
