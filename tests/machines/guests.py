"""Debian guests under qemu, each with its own kernel, clocks and disk. `run` provides their image and network."""

import os
import socket
import subprocess
import time
from datetime import UTC, datetime
from pathlib import Path

IMAGE = Path(__file__).parents[2] / "build" / "machines"
LIMIT_S = 400
SSH_OPTIONS = [
    *("-F/dev/null", f"-i{IMAGE / 'key'}", "-oBatchMode=yes", "-oLogLevel=ERROR"),
    *("-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"),
    "-oKexAlgorithms=curve25519-sha256",  # the default takes seconds on an emulated processor
]


def wait_until(condition, what):
    deadline_s = time.monotonic() + LIMIT_S
    while not condition():
        assert time.monotonic() < deadline_s, f"gave up waiting until {what}"
        time.sleep(1)


class Guest:
    """One machine with a new disk. Its files, and the log of its console, are in the working directory."""

    def __init__(self, name):
        self.name = name
        self._boot_id = ""
        subprocess.run(["qemu-img", "create", "-qfqcow2", "-Fraw", "-b", IMAGE / "disk", f"{name}.disk"], check=True)
        self.power_on()

    def power_on(self, date_error_s=0):
        name, date = self.name, datetime.fromtimestamp(time.time() + date_error_s, UTC)
        options = (
            f"-accel {'kvm' if os.access('/dev/kvm', os.W_OK) else 'tcg'} -nodefaults -display none -m 768 "
            "-cpu qemu64,+rdrand "  # without a source of randomness, the boot waits for entropy
            f"-drive file={name}.disk,if=virtio,cache=unsafe -rtc base={date:%FT%T} "
            f"-monitor unix:{name}.monitor,server=on,wait=off "
            f"-chardev file,id=log,path={name}.log,append=on -serial chardev:log "
            f"-netdev tap,id=net,ifname={name},script=no,downscript=no "
            f"-device virtio-net-pci,netdev=net,romfile=,mac=02:00:00:00:01:{ord(name[0]):x}"
        )
        kernel = (
            "root=/dev/vda rw console=ttyS0 quiet mitigations=off no_timer_check cryptomgr.notests nowatchdog "
            f"systemd.hostname={name} systemd.journald.forward_to_console"
        )
        boot = ["-kernel", IMAGE / "kernel", "-initrd", IMAGE / "initrd", "-append", kernel]
        self._qemu = subprocess.Popen(["qemu-system-x86_64", *options.split(), *boot], stdin=subprocess.DEVNULL)

    def cut_power(self):
        """Lose the guest's page cache. What it has sent to its disk survives, even if that was not flushed."""
        self._qemu.kill()
        self._qemu.wait()

    def pause(self, seconds):
        """Stop the guest together with its clocks, as a hypervisor does."""
        with socket.socket(socket.AF_UNIX) as monitor:
            monitor.connect(f"{self.name}.monitor")
            monitor.sendall(b"stop\n")
            time.sleep(seconds)
            monitor.sendall(b"cont\n")
            self.run("true")

    def correct_date(self):
        self.run(f"date -s @{time.time():.0f}")

    def run(self, script, check=True):
        limits = "-oConnectTimeout=30", "-oServerAliveInterval=10"
        command = ["ssh", "-n", *SSH_OPTIONS, *limits, f"root@{self.name}", f"set -e; {script}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False)
        assert not (check and done.returncode), done
        return done.stdout

    def wait_for_boot(self):
        """Wait until a later boot than that of the previous call accepts logins."""
        previous = self._boot_id

        def has_booted():
            assert self._qemu.poll() is None, "qemu has exited"
            self._boot_id = self.run("test ! -e /run/nologin; cat /proc/sys/kernel/random/boot_id", check=False)
            return self._boot_id not in ("", previous)

        wait_until(has_booted, f"{self.name} has booted")
