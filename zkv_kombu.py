"""Registers the scheme `zkv://` with kombu, without importing the transport.

kombu has no entry points for transports, but it loads those for serializers, as does every program that uses Celery.
setup.cfg names `SERIALIZER` as such an entry point, so that installing zkv is enough to register the scheme.

An entry point that fails makes kombu unusable. This module therefore stands outside the package and imports nothing of
it: it also loads if another version of zkv comes first on the path, and costs programs that do not use zkv no time.
"""

from __future__ import annotations

from typing import Any, Final

from kombu.transport import TRANSPORT_ALIASES
from kombu.utils import url as kombu_url

SERIALIZER: Final = (None, None, "application/x-zkv-unused")
"""(encoder, decoder, content type). Without the first two, it accepts and produces no message."""

TRANSPORT_ALIASES.setdefault("zkv", "zkv.integrations.kombu:Transport")


def _keep_urls_unsanitized() -> None:
    """Make kombu show a `zkv://` URL as it is. Such a URL has no password to hide, and may list several managers.

    Before 5.7, `celery report` and `celery inspect conf` pass the result backend's URL to kombu's `sanitize_url`, which
    raises ValueError for a list of addresses. The backend is not asked, so it cannot prevent that.
    """
    original = getattr(kombu_url, "sanitize_url", None)
    if original is None:
        return

    def sanitize_url(url: Any, *arguments: Any, **options: Any) -> Any:
        if isinstance(url, str) and url.startswith("zkv://") and "@" not in url.partition("?")[0]:
            return url
        return original(url, *arguments, **options)

    kombu_url.sanitize_url = sanitize_url


_keep_urls_unsanitized()
