"""The process that sends the signals for `stalls.py`. Its argument is the pid of the process that runs the tests.

For each test it reads an order, and later "end". It writes a line if it stops a process, and "ended" when that process
runs again. It also continues the process if its input is closed.
"""

import json
import os
import random
import select
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path


def status(pid):
    """Return the fields of /proc/PID/status, or {} if the process has gone."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
    except OSError:
        return {}
    return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}


def is_stopped(fields):
    return fields.get("State", "").startswith("T")


def has_pending_stop(fields):
    return bool(int(fields.get("ShdPnd", "0"), 16) >> (signal.SIGSTOP - 1) & 1)


def running_descendants(root):
    processes = {int(name): status(name) for name in os.listdir("/proc") if name.isdigit()}
    family = [root]
    for parent in family:
        family += sorted(pid for pid, fields in processes.items() if fields.get("PPid") == str(parent))
    return [pid for pid in family[1:] if processes[pid]["State"][0] in "RSD" and not has_pending_stop(processes[pid])]


def has_test_ended(wait_s):
    return bool(select.select([0], [], [], wait_s)[0])


def stall(root, start_s, at_s, for_s, seed):
    if has_test_ended(at_s):
        return
    chance, descendants = random.Random(seed), running_descendants(root)
    pid = chance.choice(descendants) if descendants and chance.random() < 0.6 else root
    pidfd = os.pidfd_open(pid)  # unlike a pid, it never comes to mean another process
    try:
        command = " ".join(Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ").split())
        at_s = time.monotonic() - start_s
        who = "the process of the test" if pid == root else f"process {pid} ({command[:200]})"
        os.write(1, f"{who} was stopped for {for_s:g} s, {at_s:.3f} s after the start of the test\n".encode())
        hold(pid, pidfd, for_s)
    finally:
        os.close(pidfd)


def hold(pid, pidfd, for_s):
    """Stop a process and continue it later, unless the test takes over by sending SIGSTOP or SIGCONT itself."""
    deadline_s, has_stopped = time.monotonic() + for_s, False
    signal.pidfd_send_signal(pidfd, signal.SIGSTOP)
    while time.monotonic() < deadline_s and not has_test_ended(0.005):
        if is_stopped(status(pid)):
            has_stopped = True
        elif has_stopped:
            return
    # A SIGSTOP that is sent to a stopped process stays pending.
    if not (is_stopped(status(pid)) and has_pending_stop(status(pid))):
        signal.pidfd_send_signal(pidfd, signal.SIGCONT)


def main(root):
    with open(0, "rb", buffering=0) as orders:
        while order := orders.readline():
            with suppress(ProcessLookupError, FileNotFoundError):
                stall(root, **json.loads(order))
            if orders.readline():
                os.write(1, b"ended\n")


if __name__ == "__main__" and os.fork() == 0:
    main(int(sys.argv[1]))
