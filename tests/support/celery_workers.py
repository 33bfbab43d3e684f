"""A Celery application for tests and experiments, and its workers as real processes.

Tasks record their runs in a file, so that the record does not depend on the broker or the backend.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from celery import Celery

from tests.support.processes import Closing, child_environment, die_with_parent

SETTINGS: Final = "CELERY_WORKERS_SETTINGS"
ROOT: Final = Path(__file__).parents[2]
READY_S: Final = 120.0


def create_app(settings: dict[str, Any]) -> Any:
    """Return the application. `settings` are Celery's, and `journal`, which is the file that records the runs."""
    app = Celery("shop", set_as_current=False)
    app.conf.update(settings)

    def note(text: str) -> None:
        with open(settings["journal"], "a", encoding="utf-8") as journal:
            journal.write(f"{text}\n")

    def echo(value: Any = None) -> Any:
        return value

    def work(name: str, seconds: float = 0) -> str:
        note(f"begin {name}")
        time.sleep(seconds)
        note(f"end {name}")
        return name

    def fail(*_: Any) -> None:
        raise ValueError("failed on purpose")

    def count_up(task: Any, steps: int) -> int:
        for step in range(steps):
            task.update_state(state="PROGRESS", meta=step)
        return steps

    for function in (echo, work, fail, count_up):
        app.task(function, name=function.__name__, bind=function is count_up, shared=False)
    return app


class Deployment(Closing):
    """An application and its workers, which are killed at the end. `url` names the broker and the result backend."""

    def __init__(self, url: str, **settings: Any) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="celery-")
        self._journal = Path(self._directory.name, "journal")
        self._journal.touch()
        self._settings = {"broker_url": url, "result_backend": url, "journal": str(self._journal), **settings}
        self._logs: dict[subprocess.Popen[bytes], Path] = {}
        self.app = create_app(self._settings)
        self.tasks = self.app.tasks

    def journal(self) -> list[str]:
        """Return "begin NAME" and "end NAME" for each run of the task `work`."""
        return self._journal.read_text().splitlines()

    def start_worker(self, name: str, *options: str, wait: bool = True) -> subprocess.Popen[bytes]:
        """Start a worker with the given options of `celery worker`. With `wait`, return when it consumes tasks."""
        log, ready = (Path(self._directory.name, f"{len(self._logs)}.{kind}") for kind in ("log", "ready"))
        variables = child_environment() | {
            SETTINGS: json.dumps({**self._settings, "ready_file": str(ready)}),
            "TMPDIR": self._directory.name,  # a killed worker cannot clean up
        }
        command = [sys.executable, "-m", "celery", "-A", f"{__name__}:app", "worker", "-n", f"{name}@here", *options]
        with log.open("wb") as output:
            worker = subprocess.Popen(
                command,
                cwd=ROOT,
                env=variables,
                stdout=output,
                stderr=output,
                process_group=0,
                preexec_fn=die_with_parent,
            )
        self._logs[worker] = log
        until_s = time.monotonic() + READY_S
        while wait and not ready.exists():
            if worker.poll() is not None or time.monotonic() > until_s:
                raise RuntimeError(f"the worker {name} did not start: {self.log(worker)[-2000:]}")
            time.sleep(0.05)
        return worker

    def log(self, worker: subprocess.Popen[bytes]) -> str:
        """Return the output of a worker."""
        return self._logs[worker].read_text(errors="replace")

    def kill(self, worker: subprocess.Popen[bytes]) -> None:
        """Kill a worker together with its pool."""
        if worker.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)
            worker.wait()

    def close(self) -> None:
        for worker in self._logs:
            self.kill(worker)
        self.app.close()
        self._directory.cleanup()


if SETTINGS in os.environ:  # this process is a worker
    from celery.signals import worker_ready

    app = create_app(json.loads(os.environ[SETTINGS]))
    worker_ready.connect(lambda **_: Path(app.conf.ready_file).touch(), weak=False)
