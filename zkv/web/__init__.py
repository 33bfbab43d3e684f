"""`zkv-web`: a live page and /metrics, beside a cluster. It shows what `zkv.monitor` knows, and needs the extra `web`.

server     the process
access     who may see it
page       the page, and its clock
pictures   nodes and events as HTML, speeds as a chart (pure)
keys       what is in it?
faults     what if?
metrics    the same for Prometheus
"""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final

from zkv.errors import SettingError

PORT: Final = 8550


def check_installed() -> None:
    """Raises SettingError."""
    if not all(map(find_spec, ("nicegui", "prometheus_client"))):
        raise SettingError("the web page needs zkv's extra of that name: pip install '.[web]' in its clone")
