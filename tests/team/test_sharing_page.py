"""The commands of "Sharing a machine" work as written, for Unix users with private homes.

The accounts and /home exist only in mount namespaces. `Machine` does the work of sudo, and a kernel stands
for JupyterLab. Alice has another Python than the server, and a package of her own. Carol starts no workers.
"""

import contextlib
import random
import re
import shlex
import signal
import stat
import subprocess
import tempfile
from pathlib import Path

import pytest
from support import lab_machine, pythons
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


WITH_PACKAGE = """%%lakeshore submit gpu -q
import sys, only_alice
def look():
    return only_alice.NAME, sys.version_info.minor, os.path.expanduser("~"), os.getcwd()
job = look()"""


def other_python():
    """Return a Python that all users may run, and whose version is not that of the server."""
    for found in filter(None, map(pythons.find, pythons.OTHERS)):
        real = Path(found).resolve()
        if all(each.stat().st_mode & stat.S_IXOTH for each in (real, *real.parents)):
            return real
    pytest.skip("no other Python: name one that all users may run in TEST_PYTHONS")


def install_command(environment):
    """Return the words before the packages to install. uv is several times as fast as pip."""
    from uv import find_uv_bin

    return f"{find_uv_bin()} pip install --quiet --compile-bytecode --python {environment}"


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
        (self.root / "bin/nvidia-smi").write_text(
            (self.root / "bin/nvidia-smi").read_text().replace('all="0 1 2 3"', 'all="0 1"')
        )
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
        for user, mode in (("admin", "0755"), ("alice", "0750"), ("bob", "0700"), ("carol", "0700")):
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
        if sudo := re.fullmatch(r"sudo -iu (\w+) ([^>]*)(.*)", stage):
            return f"{shlex.join(self.login(sudo[1], f'exec {sudo[2]}'))} {sudo[3]}"
        if not stage.startswith("sudo "):
            return shlex.join(self.login("admin", f"exec {stage}"))
        faster = {
            "python3 -m venv": f"{SYSTEM_PYTHON} -m venv --without-pip",
            f"{self.root}/opt/bin/pip install": install_command(self.root / "opt"),
            "useradd": f"/usr/sbin/useradd --prefix {self.root} --no-log-init",
        }
        for written, used in faster.items():
            stage = stage.replace(written, used)
        return stage.removeprefix("sudo ")

    def run(self, line):
        """Run a line as the user "admin", and return its output."""
        script = " | ".join(map(self._stage, self.here(line).removesuffix(" &").split(" | ")))
        command = ["bash", "-o", "pipefail", "-c", f"exec {script}"]
        if line.endswith(" &"):
            service = self._stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL))
            self._stack.callback(service.terminate)
            self.services.append(service)
            return ""
        return subprocess.check_output(command, cwd=ROOT, stdin=subprocess.DEVNULL, text=True, timeout=600)

    def install(self, user, python, pip):
        """Give a user an environment, run the line `pip` for it, and return its directory of programs."""
        environment = self.root / "home" / user / "env"
        subprocess.run([python, "-m", "venv", "--without-pip", environment], check=True)
        subprocess.run(
            shlex.split(pip.replace("pip install", install_command(environment))), cwd=ROOT, check=True
        )
        return f"/home/{user}/env/bin"

    def shell(self, user, script):
        """Run a script as a user, and return its output."""
        return subprocess.check_output(self.login(user, self.here(script)), text=True, timeout=600)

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
        return "".join(log.read_text() for log in self.root.glob("home/*/.lakeshore/**/*.log"))


@pytest.fixture
def machine(home, monkeypatch):
    with contextlib.ExitStack() as stack:
        made = Machine(stack, monkeypatch)
        yield made
        print(made.logs())


def test_ten_commands_lead_to_the_jobs_of_three_members(machine):
    python = other_python()
    assert len(commands()) <= 10
    venv, install, token, serve, pip, export, jupyter, *adding_shared = commands()
    load_and_start, submit = blocks("ipython")
    load, start = load_and_start.splitlines()
    assert jupyter == "jupyter lab"
    machine.run(venv)
    machine.run(install)
    programs = {"alice": machine.install("alice", python, pip)}
    [packages] = machine.root.glob("home/alice/env/lib/*/site-packages")
    (packages / "only_alice.py").write_text("NAME = 'found'")
    logins = {
        user: export.replace("lsk_…", machine.run(token.replace("alice", user)).strip())
        + f" PATH={programs.get(user, '/opt/lakeshore/bin')}:$PATH"
        for user in ("alice", "bob", "carol")
    }
    machine.run(serve)
    wait_until(lambda: list(machine.root.glob("home/admin/.lakeshore/tokens/http*")), 240)
    machine.services[0].send_signal(signal.SIGHUP)  # the admin logs out

    def first_jobs(user, *cells):
        notebook = machine.notebook(user, logins[user])
        notebook.ok(*cells, submit, "import lakeshore, os, pathlib; q = lakeshore.SyncQueue('gpu')")
        assert notebook.literal("q.result(job, timeout=200)").startswith("trained with lr=0.01 on GPU ")
        assert notebook.literal("q.status(job)['owner']") == user
        notebook.ok(f"pathlib.Path('data.csv').write_text({user!r})", WITH_FILES)
        account, reads_store = notebook.literal("list(q.result(job, timeout=200))")
        assert account == ("lakeshore" if user == "carol" else user) and not reads_store
        if user == "carol":
            notebook.ok("%lakeshore fetch {job}")
        assert (notebook.folder / "model.txt").read_text() == user.upper()
        return notebook

    with contextlib.ExitStack() as stops:  # detached workers are no children of this test
        for user in ("alice", "bob"):
            stops.callback(machine.shell, user, f"{logins[user]}; lakeshore worker stop --now")
        alice = first_jobs("alice", load_and_start)
        for line in adding_shared:
            machine.run(line)
        stops.callback(machine.run, re.search("`(sudo .* worker stop .*)`", guide_page("sharing.md"))[1])
        machine.shell("bob", f"{logins['bob']}; {start.removeprefix('%')} --detach")
        first_jobs("bob", load)
        carol = first_jobs("carol", load)

        alice.ok(WITH_PACKAGE)
        minor = alice.literal("sys.version_info.minor")
        assert minor != carol.literal("__import__('sys').version_info.minor")
        assert alice.literal("list(q.result(job, timeout=200))") == ["found", minor, *["/home/alice"] * 2]
        assert not carol.literal("os.access('/home/lakeshore/token', os.R_OK)")
        later = carol.literal("str(q.submit({}, delay=3600))")
        machine.run(f"env LAKESHORE_URL=http://127.0.0.1:8080 /opt/lakeshore/bin/lakeshore cancel {later}")
        assert "was cancelled by " in carol.run(f"%lakeshore why {later}").text

        alice.ok("%lakeshore worker stop gpu")
        assert start.removeprefix("%") in alice.run(submit.replace("gpu", "gpu --wait", 1)).text
    assert "on queue 'gpu'" in machine.logs() and "lsk_" not in machine.logs()
    assert machine.services[0].poll() is None
