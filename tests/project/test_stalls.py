"""`pytest --stall` stops a process of each test, and continues it unless the test has stopped it too."""

import os
import signal
import subprocess
import sys

import pytest

from tests.process.support import eventually
from tests.support import staller

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


@pytest.fixture
def child():
    with subprocess.Popen(["sleep", "1000"]) as process:
        pidfd = os.pidfd_open(process.pid)
        yield process.pid, pidfd
        os.close(pidfd)
        process.kill()


def is_stopped(pid):
    return staller.is_stopped(staller.status(pid))


def test_failure_names_the_stalled_process(pytester, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile(
        """
        import signal
        from tests.support import stalls

        stalls.STALL_S = 0.05
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCONT])

        def test():
            assert not signal.sigtimedwait([signal.SIGCONT], 30), "continued"
        """
    )
    result = pytester.runpytest_subprocess("-p", "tests.support.stalls", "--stall=1", "--stall-at=0")
    result.stdout.fnmatch_lines(["E *continued", "the process of the test was stopped for 0.05 s, * s after *"])


def test_only_running_descendants_are_chosen(child):
    pid, _ = child
    eventually(lambda: pid in staller.running_descendants(os.getpid()), "the child is found")
    assert staller.running_descendants(pid) == []
    os.kill(pid, signal.SIGSTOP)
    eventually(lambda: is_stopped(pid), "the child stops")
    assert pid not in staller.running_descendants(os.getpid())


@pytest.mark.parametrize("test_stops_it", [False, True])
def test_process_is_continued_unless_the_test_stopped_it(child, monkeypatch, test_stops_it):
    pid, pidfd = child

    def end_the_test(_):
        eventually(lambda: is_stopped(pid), "the child stops")
        if test_stops_it:
            os.kill(pid, signal.SIGSTOP)
        return True

    monkeypatch.setattr(staller, "has_test_ended", end_the_test)
    staller.hold(pid, pidfd, 1000)
    assert is_stopped(pid) == test_stops_it
