"""Builds the environment for Slurm's commands, and queries and cancels jobs."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, Literal

from zkv.errors import SettingError

JobState = Literal["alive", "ended", "unknown"]

TIMEOUT_S: Final = 60.0
_JOB_OPTIONS: Final = ("ACCOUNT", "PARTITION", "QOS", "CLUSTERS", "RESERVATION", "WCKEY")
"""srun reads these from SLURM_<name>. salloc reads them from SALLOC_<name>, and ignores most of the former."""
_ENDED: Final = frozenset(
    {"BOOT_FAIL", "CANCELLED", "COMPLETED", "COMPLETING", "DEADLINE", "FAILED", "NODE_FAIL", "OUT_OF_MEMORY"}
    | {"PREEMPTED", "TIMEOUT"}
)
"""The states in squeue(1) in which a job has lost its machines permanently."""
_NO_SUCH_JOB: Final = "slurm_load_jobs error: Invalid job id specified"
"""What squeue prints if the controller has replied that it has no record of the job."""


def environment() -> dict[str, str]:
    """Return the environment for Slurm's commands.

    It includes the user's job options, under the names that both srun and salloc read. It omits the variables that
    describe a job in which the launcher itself runs, and the filters of squeue and scancel.
    """
    kept = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("SLURM_", "SRUN_", "SQUEUE_", "SCANCEL_")) or "CONF" in name
    }
    for option in _JOB_OPTIONS:
        names = f"SALLOC_{option}", f"SLURM_{option}"
        value = next(filter(None, map(os.environ.get, names)), None)
        if value:
            kept |= dict.fromkeys(names, value)
    return kept


def local_environment() -> dict[str, str]:
    """Return the environment in which scontrol queries this machine's own Slurm cluster."""
    return {name: value for name, value in os.environ.items() if name != "SLURM_CLUSTERS"}


def cluster_flags(options: Sequence[str], cluster: str) -> list[str]:
    """Return the flags that direct a command to `cluster`, on which the job runs, if the user has named any clusters.

    The user may have named several, and a job number is valid on one only. Otherwise there is no flag, because
    --clusters needs slurmdbd.
    """
    is_named = "SLURM_CLUSTERS" in environment() or any(re.match(r"-M|--clusters?(=|$)", option) for option in options)
    return [f"--clusters={cluster}"] if cluster and is_named else []


def job_hosts() -> list[str]:
    """Return the machines of the job in which this process runs. Raises SettingError."""
    try:
        done = _run(["scontrol", "show", "hostnames"], local_environment())
        if done.returncode == 0 and done.stdout.split():
            return done.stdout.split()
        why = done.stderr.strip() or "no output"
    except (OSError, subprocess.TimeoutExpired) as error:
        why = str(error)
    raise SettingError(f"`scontrol show hostnames` did not list the job's machines ({why}): check that it works here")


def job_state(job: str, flags: Sequence[str] = ()) -> JobState:
    """Query the state of a job, blocking for up to `TIMEOUT_S`. Only a reply of the controller gives "ended"."""
    try:
        done = _run(["squeue", *flags, f"--jobs={job}", "--states=all", "--noheader", "--format=%A %T"], environment())
    except (OSError, subprocess.TimeoutExpired):
        return "unknown"
    if done.returncode:
        return "ended" if _NO_SUCH_JOB in done.stderr else "unknown"
    # There may also be lines for the cluster's name and for the other tasks of a job array.
    states = {words[1] for words in map(str.split, done.stdout.splitlines()) if len(words) == 2 and words[0] == job}
    if not states:
        return "unknown"
    return "ended" if states <= _ENDED else "alive"


def cancel(job: str, flags: Sequence[str] = ()) -> None:
    """Cancel a job, if the controller can be reached."""
    with suppress(OSError, subprocess.TimeoutExpired):
        _run(["scancel", *flags, job], environment())


def _run(command: list[str], variables: dict[str, str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        env=variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        errors="replace",
        timeout=TIMEOUT_S,
        check=False,
    )
