"""A machine for the trials: a network namespace with a container engine and a copy of the Compose files."""

import os
import shutil
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

from tests.containers.tools import LIMIT_S, ROOT, run, wait_until


class Machine:
    def __init__(self, network, name):
        self.name = name
        self.address = network.address_of(name)
        self._network = network
        self._home = Path(os.environ["ENGINE_DIR"], name)
        self._run_dir = Path("/run", name)
        self.directory = self._home / "containers"
        self._prefix = [
            "nsenter",
            f"--net={network.path_of(name)}",
            "env",
            f"CONTAINERS_CONF={self._run_dir}/containers.conf",
            f"CONTAINERS_STORAGE_CONF={self._run_dir}/storage.conf",
            f"DOCKER_HOST=unix://{self._run_dir}/engine.sock",
        ]

    @contextmanager
    def running(self):
        """Run the machine's engine, which has the images of the outer one."""
        shutil.copytree(ROOT / "launch/containers", self.directory)
        self._configure()
        socket = self._run_dir / "engine.sock"
        command = [*self._prefix, "podman", "system", "service", "--time=0", f"unix://{socket}"]
        with (self._run_dir / "engine.log").open("w") as log, subprocess.Popen(command, stderr=log) as engine:
            try:
                wait_until(socket.exists, f"the engine of {self.name} listens")
                yield self
            except BaseException:
                self._print_logs()
                raise
            finally:
                self.podman("rm", "--all", "--force", "--time=0")
                engine.terminate()
                engine.wait(LIMIT_S)

    def _configure(self):
        self._run_dir.mkdir()
        settings = Path(os.environ["CONTAINERS_CONF"]).read_text()
        (self._run_dir / "containers.conf").write_text(settings.replace("/run/", f"{self._run_dir}/"))
        (self._run_dir / "storage.conf").write_text(
            f'[storage]\ndriver = "overlay"\ngraphroot = "{self._home}/storage"\nrunroot = "{self._run_dir}/storage"\n'
            f'[storage.options]\nadditionalimagestores = ["{os.environ["ENGINE_DIR"]}/storage"]\n'
        )

    def _print_logs(self):
        for container in self.podman("ps", "--all", "--format={{.Names}}").split():
            logs = run(*self._prefix, "podman", "logs", "--tail=25", container, status=None)
            print(f"\n--- {self.name} {container}\n{logs.stdout}{logs.stderr}")

    def podman(self, *arguments):
        return run(*self._prefix, "podman", *arguments).stdout.strip()

    def shell(self, *commands):
        """Run commands of the manual, and return the output of the last one."""
        docker = 'docker() { shift; docker-compose --progress=quiet "$@"; }'
        for command in commands:
            print(f"\n{time.strftime('%X')} {self.name}: {command}", end=" ", flush=True)
            output = run(*self._prefix, "bash", "-ec", f"cd {self.directory}; {docker}; {command}").stdout
        return output

    def fail(self):
        """Fall silent, and then lose all processes."""
        self._network.cut(self.name)
        self.podman("kill", "--all")

    def erase(self):
        """Return from a failure without containers and volumes."""
        self.podman("rm", "--all", "--force", "--time=0")
        self.podman("volume", "prune", "--force")
        self._network.heal(self.name)

    def boot(self):
        self._network.heal(self.name)
        self.podman("start", "--all")
