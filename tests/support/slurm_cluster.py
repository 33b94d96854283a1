"""A cluster for tests: the real SLURM with two compute nodes of two GPUs each, behind two login nodes.

All machines are namespaces on a private network without internet access, and share the far user's home.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shlex
import shutil
import subprocess
from pathlib import Path

import psutil
import pytest

from support import lab_machine
from support.lab_machine import LabMachine
from support.waiting import wait_until

NODES = ("n1", "n2")
_ADDRESSES = {"login": "10.77.0.1", "n1": "10.77.0.2", "n2": "10.77.0.3"}
_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"


@functools.cache
def missing() -> str | None:
    """Return why a cluster cannot be started here, or None."""
    if not all(shutil.which(name, path=_PATH) for name in ("slurmctld", "slurmd", "sbatch", "munged", "ip")):
        return "no SLURM: install slurm-wlm, munge and iproute2"
    if reason := lab_machine.missing():
        return reason
    links = f"PATH={_PATH}; ip link add switch type bridge && ip link add type veth"
    if subprocess.run(["unshare", "--net", "sh", "-c", links], capture_output=True).returncode:
        return "a cluster needs virtual network devices, which this system lacks"
    return None


needs_slurm = pytest.mark.skipif(missing() is not None, reason=missing() or "")


class Cluster(LabMachine):
    """The hosts `cluster` and `login2` are login nodes. The compute nodes only run SLURM's jobs."""

    def __init__(self) -> None:
        super().__init__()
        self.slurm = self.folder / "slurm"
        self.variables = {"SLURM_CONF": str(self.slurm / "slurm.conf")}
        self._networks: dict[str, subprocess.Popen[bytes]] = {}
        self._daemons: list[subprocess.Popen[bytes]] = []
        try:
            self._make_network()
            for name in ("cluster", "login2"):
                self.add_login_node(name)
            self._start_slurm()
        except BaseException:
            self.close()
            raise

    def add_login_node(self, name: str, **variables: str) -> None:
        self.add_host(name, network=self._networks["login"].pid, variables=self.variables | variables)

    def inside(self, machine: str = "login") -> list[str]:
        """Return the prefix that runs a command as root in a machine's network."""
        enter = ["nsenter", "--net", "--target", str(self._networks[machine].pid)]
        return [*enter, "env", f"SLURM_CONF={self.variables['SLURM_CONF']}"]

    def admin(self, command: str, machine: str = "login") -> str:
        """Run a shell command as root, and return its output."""
        words = [*self.inside(machine), f"PATH={_PATH}", "sh", "-ec", command]
        return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True, timeout=120).stdout

    def _make_network(self) -> None:
        ours = Path("/proc/self/ns/net").readlink()
        for name, address in _ADDRESSES.items():
            holder = self._networks[name] = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
            wait_until(lambda holder=holder: Path(f"/proc/{holder.pid}/ns/net").readlink() != ours)
            if name == "login":
                self.admin("ip link add eth0 type bridge")
            else:
                self.admin(f"ip link add {name} up master eth0 type veth peer name eth0 netns {holder.pid}")
            self.admin(f"ip link set lo up; ip address add {address}/24 dev eth0; ip link set eth0 up", name)

    def _start_slurm(self) -> None:
        folder = self.slurm
        folder.mkdir(mode=0o755)
        (folder / "munge.key").write_bytes(os.urandom(128))
        (folder / "munge.key").chmod(0o600)
        (folder / "gpu0").symlink_to("/dev/null")  # a GPU's file must be a device
        (folder / "gpu1").symlink_to("/dev/zero")
        (folder / "gres.conf").write_text(f"Name=gpu File={folder}/gpu[0-1] Flags=nvidia_gpu_env\n")
        settings = f"""
            ClusterName=far SlurmctldHost=cluster({_ADDRESSES["login"]}) SlurmUser=root SlurmdUser=root
            AuthInfo=socket={folder}/munge.sock,cred_expire=60 StateSaveLocation={folder}/state
            SlurmdSpoolDir={folder}/spool-%n SlurmctldPidFile={folder}/ctld.pid SlurmdPidFile={folder}/%n.pid
            ProctrackType=proctrack/linuxproc TaskPlugin=task/none MpiDefault=none MailProg=/bin/true
            SelectType=select/cons_tres SelectTypeParameters=CR_CPU_Memory GresTypes=gpu MessageTimeout=60
            SlurmdParameters=config_overrides SchedulerParameters=batch_sched_delay=0,sched_interval=1
            JobAcctGatherType=jobacct_gather/linux JobAcctGatherParams=OverMemoryKill
            JobAcctGatherFrequency=task=2 DefMemPerCPU=8000
        """.split()
        settings += [
            f"NodeName={name} NodeAddr={_ADDRESSES[name]} CPUs=8 RealMemory=64000 Gres=gpu:2"
            for name in NODES
        ]
        settings += [f"PartitionName=gpu Nodes={','.join(NODES)} Default=YES State=UP"]
        (folder / "slurm.conf").write_text("".join(f"{line}\n" for line in settings))
        self._start(
            "login",
            "cluster",
            f"munged -F -f --key-file={folder}/munge.key -S {folder}/munge.sock "
            f"--pid-file={folder}/munged.pid --seed-file={folder}/munge.seed",
        )
        wait_until((folder / "munge.sock").exists)
        self._start("login", "cluster", "slurmctld -D")
        for name in NODES:
            self._start(name, name, f"slurmd -D -N {name}")
        wait_until(lambda: self.admin("sinfo -hN -o %t || true").split() == ["idle"] * len(NODES), 120)

    def _start(self, machine: str, hostname: str, command: str) -> None:
        script = f"hostname {hostname}; mount --bind {self.folder}/cluster/passwd /etc/passwd; exec {command}"
        with (self.slurm / f"{hostname}-{shlex.split(command)[0]}.log").open("w") as log:
            self._daemons.append(
                subprocess.Popen(
                    [
                        *self.inside(machine),
                        f"PATH={_PATH}",
                        "unshare",
                        "--mount",
                        "--uts",
                        "sh",
                        "-ec",
                        script,
                    ],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd=self.slurm,
                )
            )

    def jobs(self, states: str = "pending,running,completing") -> dict[str, str]:
        """Return the states of SLURM's jobs by their ids."""
        return dict(line.split() for line in self.admin(f"squeue -h -t {states} -o '%A %T'").splitlines())

    def processes_on(self, *machines: str) -> list[psutil.Process]:
        """Return the processes of all users in these machines' networks."""
        spaces = {Path(f"/proc/{self._networks[name].pid}/ns/net").readlink() for name in machines}
        spaces.discard(Path("/proc/self/ns/net").readlink())
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(OSError):
                if Path(f"/proc/{process.pid}/ns/net").readlink() in spaces:
                    found.append(process)
        return found

    def close(self, mounts=()) -> None:
        """Kill every process of the cluster, and delete its files."""
        holders = {holder.pid for holder in self._networks.values()}

        def killed_all() -> bool:
            rest = [process for process in self.processes_on(*self._networks) if process.pid not in holders]
            for process in rest:
                with contextlib.suppress(psutil.Error):
                    process.kill()
            return not rest

        (self.folder / "down").touch()
        wait_until(killed_all)
        for process in (*self._daemons, *self._networks.values()):
            process.kill()
            process.wait()
        super().close(mounts)
