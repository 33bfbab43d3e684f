"""A machine in virtual time, on which a test decides how long each process waits for a processor."""

from collections import Counter

from zkv.runtime import deadlines


class BusyMachine:
    """Replaces the clock and the kernel's figures for every `Deadline`. Each process has one thread."""

    def __init__(self, monkeypatch):
        self.now_s = 0.0
        self.slowdowns = {}
        """Pid -> how many times longer than on an idle machine its work takes."""
        self._delays_s = Counter()
        monkeypatch.setattr(deadlines, "now_s", lambda: self.now_s)
        monkeypatch.setattr(deadlines, "run_delays_s", lambda pid: {pid: self._delays_s[pid]})

    def advance(self, seconds):
        self.now_s += seconds
        for pid, slowdown in self.slowdowns.items():
            self._delays_s[pid] += seconds * (1 - 1 / slowdown)
