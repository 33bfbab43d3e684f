"""The cluster time that commands get from the manager, from which a load computes the remaining TTLs."""

import pytest

from zkv.core.protocol.messages import Welcome
from zkv.runtime.client import admin_link

START_MS = 1_800_000_000_000


@pytest.mark.parametrize(("delays_s", "behind_ms"), [([0.01], 10), ([4.0, 0.01], 10), ([2.0, 0.5, 1.0], 500)])
def test_slow_exchange_is_repeated_and_the_latest_time_is_used(delays_s, behind_ms, monkeypatch):
    clock_s, pending = [0.0], list(delays_s)

    class SlowLink:
        def _request(self, request, reply_type):
            welcome = Welcome({}, "", "", 1, START_MS + round(1000 * clock_s[0]))
            clock_s[0] += pending.pop(0)
            return welcome

    monkeypatch.setattr(admin_link, "now_s", lambda: clock_s[0])
    assert admin_link.AdminLink.cluster_ms(SlowLink()) == START_MS + round(1000 * sum(delays_s)) - behind_ms
    assert not pending
