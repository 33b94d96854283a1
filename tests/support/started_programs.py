"""Programs for jobs to start. Each writes its process id to ``NAME.pid``, and then waits."""

import contextlib

import psutil

from support.waiting import wait_until

WAIT = 'echo $$ >"$1.new"; mv "$1.new" "$1.pid"; exec sleep 600\n'
POLITE = 'trap \'sleep 0.1; touch "$1.cleaned"; exit\' TERM; echo $$ >"$1.pid"; sleep 600 & wait\n'
FORKING = """\
trap 'sh wait.sh "$1-late" & until [ -e "$1-late.pid" ]; do :; done; exit' TERM
echo $$ >"$1.pid"; sleep 600 & wait
"""
LAUNCHER = """\
import subprocess, sys
ranks = [subprocess.Popen(["sh", "wait.sh", f"{sys.argv[1]}-{n}"], start_new_session=True) for n in range(2)]
[rank.wait() for rank in ranks]
"""
"""Like torchrun, this gives each rank a session of its own."""
WAYS = """\
import asyncio, ctypes, multiprocessing, os, subprocess, threading, time

def wait(name):
    with open(f"{name}.pid", "w") as file:
        file.write(str(os.getpid()))
    time.sleep(600)

def leave_orphan(name):
    os.system(f"sh wait.sh {name} &")

def start_all(tag):
    def script(name, file="wait.sh"):
        return ["sh", file, f"{tag}-{name}"]

    subprocess.Popen(script("plain"))
    subprocess.Popen(script("session"), start_new_session=True)
    subprocess.Popen(script("polite", "polite.sh"))
    subprocess.Popen(script("forking", "forking.sh"))
    subprocess.Popen(["env", "-i", *script("cleared")])
    subprocess.run(f"trap '' TERM; sh wait.sh {tag}-deaf &", shell=True)
    subprocess.run(f"sh wait.sh {tag}-env &", shell=True, env={"PATH": os.defpath})
    os.system(f"nohup sh wait.sh {tag}-nohup >/dev/null 2>&1 &")
    os.posix_spawnp("sh", script("posix"), os.environ)
    threading.Thread(target=subprocess.run, args=[script("thread")], daemon=True).start()

    async def by_asyncio():
        await (await asyncio.create_subprocess_shell(f"sh wait.sh {tag}-asyncio &")).wait()

    thread = threading.Thread(target=asyncio.run, args=[by_asyncio()])
    thread.start()
    thread.join()
    for method in ("fork", "spawn", "forkserver"):
        context = multiprocessing.get_context(method)
        context.Process(target=wait, args=[f"{tag}-{method}"], daemon=True).start()
    context.Process(target=leave_orphan, args=[f"{tag}-orphan"]).start()
    if os.fork() == 0:
        os.setsid()
        if os.fork() == 0:
            wait(f"{tag}-daemon")
        os._exit(0)

def start_servers(tag):
    subprocess.Popen(["sh", "wait.sh", f"{tag}-plain"])
    subprocess.Popen(["sh", "wait.sh", f"{tag}-session"], start_new_session=True)
    os.system(f"nohup sh wait.sh {tag}-nohup >/dev/null 2>&1 &")
"""
N_WAYS = 16
N_SERVERS = 3


class Programs:
    """Writes the scripts and the module `ways` to a folder, and follows the programs that run there."""

    def __init__(self, folder):
        self.folder = folder
        self._seen = {}
        files = {"wait.sh": WAIT, "polite.sh": POLITE, "forking.sh": FORKING}
        for name, text in (files | {"launch.py": LAUNCHER, "ways.py": WAYS}).items():
            (folder / name).write_text(text)

    def _look(self, tag):
        for path in self.folder.glob(f"{tag}*.pid"):
            with contextlib.suppress(ValueError):  # it is still empty
                pid = int(path.read_text())
                if path.stem not in self._seen:
                    self._seen[path.stem] = None
                    with contextlib.suppress(psutil.NoSuchProcess):
                        self._seen[path.stem] = psutil.Process(pid)
        return {name: process for name, process in self._seen.items() if name.startswith(tag)}

    def started(self, tag, n, timeout=120):
        """Wait until `n` programs have a name that starts with `tag`, and return their processes."""
        wait_until(lambda: len(self._look(tag)) >= n, timeout)
        return list(self._look(tag).values())

    def running(self, tag):
        """Return the names of the running programs that start with `tag`."""
        return sorted(name for name, process in self._look(tag).items() if process and is_running(process))

    def ended(self, tag):
        """Wait until these programs have ended."""
        with contextlib.suppress(AssertionError):
            wait_until(lambda: not self.running(tag))
        assert self.running(tag) == []

    def close(self):
        for process in filter(None, self._look("").values()):
            with contextlib.suppress(psutil.Error):
                for each in (*process.children(), process):
                    each.kill()


def is_running(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False
