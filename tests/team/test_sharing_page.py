"""The commands of "Sharing a machine" work as written, for Unix users with private homes.

The accounts and /home exist only in mount namespaces. `Machine` does the work of sudo, and a kernel stands
for JupyterLab.
"""

import contextlib
import random
import re
import shlex
import signal
import subprocess
import tempfile
from pathlib import Path

import pytest
from support import lab_machine
from support.guide import guide_page
from support.kernel import Kernel
from support.lab_machine import ROOT, SYSTEM_PYTHON
from support.team import Lab
from support.waiting import wait_until

pytestmark = [lab_machine.needs_sshd, pytest.mark.timeout(900)]
# A member cannot reach the directory of the tests' kernel sockets, so links lead from there to the real ones.
LAUNCHER = """#!/bin/bash
file=${{@: -1}}
ip=$(grep '"ip"' "$file" | cut -d '"' -f 4)
for port in 1 2 3 4 5; do ln -s {prefix}-$port "$ip-$port"; done
umask 077
sed "s|$ip|{prefix}|" "$file" > {prefix}.json
chown --reference {user} {prefix}.json
umask 022
exec {start}
"""
WITH_FILES = """%%lakeshore submit gpu -q
import getpass, pathlib
def convert():
    pathlib.Path("model.txt").write_text(pathlib.Path("data.csv").read_text().upper())
    return getpass.getuser(), os.access("/home/admin/.lakeshore/dispatch.sqlite", os.R_OK)
job = convert()"""


def blocks(language):
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", guide_page("sharing.md"))


def commands():
    return "".join(blocks("bash")).replace("\\\n", "").splitlines()


class Machine:
    def __init__(self, stack, monkeypatch):
        self._stack = stack
        self.root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lab-", dir="/tmp")))
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "lab", self.root], check=True)
        stack.callback(subprocess.run, ["umount", "--lazy", self.root])
        for name in ("etc", "home", "bin", "tmp"):
            (self.root / name).mkdir()
        (self.root / "tmp").chmod(0o1777)
        self.port = Lab(self.root / "bin", monkeypatch).port  # it also writes a stand-in for nvidia-smi
        self.services = []
        first = random.SystemRandom().randrange(10**6, 10**8)
        limits = f"SYS_UID_MIN {first}\nSYS_UID_MAX {first + 5}\nUID_MIN {first + 6}\nUID_MAX {first + 20}\n"
        (self.root / "etc/login.defs").write_text(
            f"{limits}{limits.replace('UID', 'GID')}USERGROUPS_ENAB yes\n"
        )
        for name in ("passwd", "group"):
            lines = Path("/etc", name).read_text().splitlines(keepends=True)
            (self.root / "etc" / name).write_text(lines[0])
        # The store must be private even if the home of its account is not.
        for user, mode in (("admin", "0755"), ("alice", "0750"), ("bob", "0700")):
            self.run(f"sudo useradd --create-home --key HOME_MODE={mode} {user}")

    def here(self, line):
        line = line.replace("8080", str(self.port)).replace(" serve ", f" serve --port {self.port} ")
        return line.replace("/opt/lakeshore", f"{self.root}/opt").replace("~", f"{self.root}/home/admin")

    def login(self, user, script):
        """Return the command that runs a script in a user's home, with that user's environment."""
        mounts = "".join(
            f"mount --bind {self.root}/{name} /{name}; " for name in ("etc/passwd", "etc/group", "home")
        )
        variables = (
            f"HOME=/home/{user} PATH={self.root}/bin:/usr/bin:/bin TMPDIR={self.root}/tmp LANG=C.UTF-8"
        )
        enter = f'exec setpriv --reuid {user} --regid {user} --clear-groups env -i {variables} bash -c "$@"'
        return ["unshare", "--mount", "sh", "-ec", f"{mounts}cd /home/{user}; {enter}", "-", script, "-"]

    def _stage(self, stage):
        if sudo := re.fullmatch(r"sudo -b?iu (\w+) ([^>]*)(.*)", stage):
            return f"{shlex.join(self.login(sudo[1], f'exec {sudo[2]}'))} {sudo[3]}"
        if not stage.startswith("sudo "):
            return shlex.join(self.login("admin", f"exec {stage}"))
        from uv import find_uv_bin

        # uv is several times as fast as pip, and the jobs need neither of the two large packages.
        install = f"{find_uv_bin()} pip install --quiet --compile-bytecode --python {self.root}/opt"
        faster = {
            "python3 -m venv": f"{SYSTEM_PYTHON} -m venv --without-pip",
            f"{self.root}/opt/bin/pip install": install,
            " jupyterlab torch": "",
            "useradd": f"/usr/sbin/useradd --prefix {self.root} --no-log-init",
        }
        for written, used in faster.items():
            stage = stage.replace(written, used)
        return stage.removeprefix("sudo ")

    def run(self, line):
        """Run a line as the user "admin", and return its output."""
        script = " | ".join(map(self._stage, self.here(line).removesuffix(" &").split(" | ")))
        command = ["bash", "-o", "pipefail", "-c", f"exec {script}"]
        if line.endswith(" &") or line.startswith("sudo -b"):
            service = self._stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL))
            self._stack.callback(service.terminate)
            self.services.append(service)
            return ""
        return subprocess.check_output(command, cwd=ROOT, stdin=subprocess.DEVNULL, text=True, timeout=600)

    def notebook(self, user, export):
        start = self.login(
            user, f"{self.here(export)}; exec python -m ipykernel_launcher -f $TMPDIR/{user}.json"
        )
        home, launcher = self.root / "home" / user, self.root / "bin" / f"kernel-{user}"
        launcher.write_text(
            LAUNCHER.format(prefix=self.root / "tmp" / user, user=home, start=shlex.join(start))
        )
        launcher.chmod(0o755)
        return self._stack.enter_context(Kernel(home, python=launcher))

    def logs(self):
        return "".join(log.read_text() for log in self.root.glob("home/admin/.lakeshore/*.log"))


@pytest.fixture
def machine(home, monkeypatch):
    with contextlib.ExitStack() as stack:
        made = Machine(stack, monkeypatch)
        yield made
        print(made.logs())


def test_ten_commands_lead_to_the_first_jobs_of_two_members(machine):
    assert len(commands()) <= 10
    *setup, export, jupyter = commands()
    assert jupyter == "jupyter lab"
    printed = {line.split()[-1]: machine.run(line).strip() for line in setup}
    wait_until(lambda: "on queue 'gpu'" in machine.logs(), 240)
    wait_until(lambda: list(machine.root.glob("home/admin/.lakeshore/tokens/http*")), 240)
    for service in machine.services:
        service.send_signal(signal.SIGHUP)  # the admin logs out

    for user in ("alice", "bob"):
        notebook = machine.notebook(user, export.replace("lsk_…", printed[user]))
        notebook.ok(*blocks("ipython"), "import lakeshore, os, pathlib; q = lakeshore.SyncQueue('gpu')")
        assert notebook.literal("q.result(job, timeout=200)").startswith("trained with lr=0.01 on GPU ")
        assert notebook.literal("q.status(job)['owner']") == user
        assert not notebook.literal("os.access('/home/lakeshore/token', os.R_OK)")
        notebook.ok(f"pathlib.Path('data.csv').write_text({user!r})", WITH_FILES)
        assert notebook.literal("list(q.result(job, timeout=200))") == ["lakeshore", False]
        notebook.ok("%lakeshore fetch {job}")
        assert (notebook.folder / "model.txt").read_text() == user.upper()

    later = notebook.literal("str(q.submit({}, delay=3600))")
    machine.run(f"env LAKESHORE_URL=http://127.0.0.1:8080 /opt/lakeshore/bin/lakeshore cancel {later}")
    assert "was cancelled by " in notebook.run(f"%lakeshore why {later}").text
    assert "lsk_" not in machine.logs()
    assert [service.poll() for service in machine.services] == [None, None]
