"""Hold what the manager records only for operators and their tools. No decision about shards or members reads it."""

from __future__ import annotations

from collections.abc import Iterable

from zkv.core.manager.admin.backup_reports import BackupReports
from zkv.core.manager.admin.flush_limits import FlushLimits
from zkv.core.manager.admin.gateway_reports import GatewayReports
from zkv.core.manager.admin.preview import PlanPreview
from zkv.core.manager.effects import StoredBackup
from zkv.core.manager.event_log import CLIENT_EVENT_EVERY_MS, CLIENT_EVENTS_BURST, EventLog
from zkv.core.transport.token_bucket import TokenBuckets


class AdminRecords:
    """The state that commands keep between their requests."""

    def __init__(self, backups: Iterable[StoredBackup], log: EventLog) -> None:
        self.backups = BackupReports(backups, log)
        self.gateways = GatewayReports()
        self.preview = PlanPreview()
        self.client_events = TokenBuckets(CLIENT_EVENTS_BURST, CLIENT_EVENT_EVERY_MS)
        """For each user, how many more events it may add with `record`."""
        self.flushes = FlushLimits()
