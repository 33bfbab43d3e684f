"""The `zkv web` process: threads that observe the cluster, and a web server for the page and the metrics."""

from __future__ import annotations

import logging
import os
import socket
import threading
from typing import Final

import uvicorn
from fastapi import FastAPI, Request, Response
from nicegui import ui
from prometheus_client import generate_latest

from zkv.client import Client
from zkv.monitor.observer import Observer
from zkv.monitor.queues import QueueMonitor
from zkv.monitor.standbys import StandbyMonitor
from zkv.monitor.web.access import METRICS_PATH, Access, with_access_control
from zkv.monitor.web.faults import FaultActions
from zkv.monitor.web.metrics import Metrics
from zkv.monitor.web.page import DashboardPage
from zkv.monitor.web.queue_metrics import QueueMetrics
from zkv.runtime.health.check import HEALTHY
from zkv.runtime.health.report import REPORT_MS, HealthReporter
from zkv.runtime.logs.process import remove_library_handlers

_ICON: Final = (
    '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 8 8">'
    '<path fill="#2563eb" d="M0 1h2v6H0zM3 4h2v3H3zM6 4h2v3H6z"/></svg>'
)


def serve(
    listener: socket.socket,
    observer: Observer,
    standbys: StandbyMonitor,
    kv: Client,
    injector: FaultActions | None = None,
    *,
    access: Access,
    allow_changes: bool = False,
) -> None:
    """Serve the page and the metrics on `listener` until SIGTERM or SIGINT."""
    app = FastAPI(openapi_url=None)
    queues = QueueMonitor(kv)

    @app.get(METRICS_PATH)
    async def metrics(request: Request) -> Response:
        with_keys = access.may_name_keys(request)
        cluster = Metrics(observer.view, with_keys=with_keys, lacks_standby=standbys.lacks_standby)
        text = generate_latest(cluster) + generate_latest(QueueMetrics(queues.view, with_keys=with_keys))
        return Response(text, media_type="text/plain; version=0.0.4")

    @ui.page("/")
    def page() -> None:
        DashboardPage(observer, queues, kv, injector, allow_changes=allow_changes)

    ui.run_with(
        app,
        title="zkv",
        favicon=_ICON,
        dark=None,
        language="en-US",
        tailwind=False,
        binding_refresh_interval=None,
        reconnect_timeout=15.0,
        message_history_length=50,
        show_welcome_message=False,
    )
    remove_library_handlers()
    for poller in (observer, queues, standbys):
        threading.Thread(target=_run_observer, args=(poller,), daemon=True).start()
    health = HealthReporter()

    async def report_health() -> None:
        health.report(HEALTHY)

    config = uvicorn.Config(
        with_access_control(app, access),
        log_config=None,
        log_level=max(logging.root.level, logging.WARNING),
        timeout_graceful_shutdown=1,
        limit_concurrency=500,
        callback_notify=report_health,
        timeout_notify=REPORT_MS // 1000,
    )
    with health:
        uvicorn.Server(config).run([listener])


def _run_observer(observer: Observer | QueueMonitor | StandbyMonitor) -> None:
    """Run the observer, and exit the process if it fails. Otherwise the page could show "healthy" forever."""
    try:
        observer.run()
    finally:
        logging.getLogger("zkv.web").exception("the cluster can no longer be observed")
        os._exit(70)
