"""Make lakeshore take its macOS paths on Linux. Importing this module applies it to the present process.

`simulated_macos.variables` applies it to new processes. Each rule names the source that it follows; XNU is
apple-oss-distributions/xnu, version 11417. It does not model APFS, Metal, jetsam, sleep or the cost of a full
sync.
"""

import ctypes
import errno
import fcntl
import importlib.machinery
import os
import resource
import select
import socket
import stat
import sys
import termios
import time

_REWRITES = {
    b"sys.platform": b"'darwin'",
    b'"/proc/': b'"/no-proc/',
    b'"/sys/': b'"/no-sys/',
    b"psutil.LINUX": b"False",
    b"ctypes.CDLL(None": b"__import__('macos_system').Libc(None",
}
_ioctl, _fcntl, _poll, _fstat = fcntl.ioctl, fcntl.fcntl, select.poll, os.fstat
_get_code = importlib.machinery.SourceFileLoader.get_code


def get_code(self, name):
    """Only lakeshore's own modules see another platform. Those that change are never cached."""
    if name.partition(".")[0] == "lakeshore":
        source = original = self.get_data(self.path)
        for old, new in _REWRITES.items():
            source = source.replace(old, new)
        if source != original:
            return self.source_to_code(source, self.path)
    return _get_code(self, name)


class Libc(ctypes.CDLL):
    def __getitem__(self, name):
        if name in ("prctl", "inotify_init1", "sync_file_range", "mallopt", "malloc_trim"):
            raise AttributeError(name)
        return super().__getitem__(name)

    def gethostuuid(self, uuid, timeout):
        uuid.raw = b"one Apple laptop"
        return 0

    def sysctlbyname(self, name, buffer, *rest):
        buffer.value = b"6F1D2C3B-0000-4000-8000-000000000001"
        return 0

    def statfs(self, path, buffer):
        buffer[72:76] = b"apfs"
        return 0

    def clonefile(self, source, target, flags):
        """clonefile(2) keeps the times, and raises no audit event."""
        return os.waitstatus_to_exitcode(self.system(b"cp -p -n -- '%b' '%b' 2>/dev/null" % (source, target)))


class Poll:
    """`poll_nocancel` in bsd/kern/sys_generic.c watches nothing for an empty mask, and POLLHUP alone once."""

    def __init__(self):
        self._masks = {}

    def register(self, file, mask=select.POLLIN | select.POLLPRI | select.POLLOUT):
        self._masks[file if isinstance(file, int) else file.fileno()] = mask

    modify = register

    def unregister(self, file):
        del self._masks[file if isinstance(file, int) else file.fileno()]

    def poll(self, timeout=None):
        real = _poll()
        for descriptor, mask in self._masks.items():
            if mask:
                real.register(descriptor, mask | (select.POLLIN if mask & select.POLLHUP else 0))
        while found := real.poll(timeout):
            always = select.POLLHUP | select.POLLERR | select.POLLNVAL
            wanted = [(each, events & (self._masks[each] | always)) for each, events in found]
            if any(events for _, events in wanted):
                return [each for each in wanted if each[1]]
            for descriptor, _ in found:
                real.unregister(descriptor)
        return []


def _is_write_end(descriptor):
    return (
        stat.S_ISFIFO(_fstat(descriptor).st_mode)
        and _fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY
    )


def ioctl(file, request, *rest):
    """`pipe_ioctl` in bsd/kern/sys_pipe.c counts the buffer of this end, and the writing end has none."""
    if request == termios.FIONREAD and _is_write_end(file if isinstance(file, int) else file.fileno()):
        return bytes(4)
    return _ioctl(file, request, *rest)


def control(file, command, *rest):
    if command == fcntl.F_GETPATH:
        path = os.readlink(b"/proc/self/fd/%d" % file)
        if not path.startswith(b"/"):
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        return path.removesuffix(b" (deleted)").ljust(1024, b"\0")
    if command == fcntl.F_FULLFSYNC:
        if log := os.environ.get("FULL_SYNC_LOG"):
            Libc(None).system(b"echo %d >> %b" % (os.getpid(), os.fsencode(log)))
        return 0
    return _fcntl(file, command, *rest)


def _short(method):
    def checked(self, address):
        if self.family == socket.AF_UNIX and len(os.fsencode(address)) >= 104:  # `sun_path` in bsd/sys/un.h
            raise OSError("AF_UNIX path too long")
        return method(self, address)

    return checked


def _adapt_psutil(psutil):
    """psutil/_psosx.py has no mode of an open file, and no times of children."""
    from collections import namedtuple

    File = namedtuple("popenfile", "path fd")
    open_files, cpu_times = psutil.Process.open_files, psutil.Process.cpu_times
    psutil.Process.open_files = lambda self: [File(each.path, each.fd) for each in open_files(self)]
    psutil.Process.cpu_times = lambda self: cpu_times(self)._replace(children_user=0.0, children_system=0.0)
    environ = psutil.Process.environ

    def environ_or_error(self):
        """psutil 7.2.2 raises this error for some processes of the system (psutil issue 2854)."""
        if self.pid == 2:
            raise SystemError("proc_environ returned a result with an exception set")
        return environ(self)

    psutil.Process.environ = environ_or_error
    psutil.Process.cpu_times.cache_activate = psutil.Process.cpu_times.cache_deactivate = lambda process: None


def _adapt_context(context):
    context._default_context._default_context = context._concrete_contexts[
        "spawn"
    ]  # multiprocessing/context.py


_AFTER_IMPORT = {"psutil": _adapt_psutil, "multiprocessing.context": _adapt_context}
_exec_module = importlib.machinery.SourceFileLoader.exec_module


def exec_module(self, module):
    _exec_module(self, module)
    if module.__name__ in _AFTER_IMPORT:
        _AFTER_IMPORT[module.__name__](module)


importlib.machinery.SourceFileLoader.get_code = get_code
importlib.machinery.SourceFileLoader.exec_module = exec_module
select.poll, fcntl.ioctl, fcntl.fcntl = Poll, ioctl, control
fcntl.F_GETPATH, fcntl.F_FULLFSYNC = 50, 51
for _name in ("bind", "connect", "connect_ex"):
    setattr(socket.socket, _name, _short(getattr(socket.socket, _name)))
for _name in (
    "pidfd_open",
    "sched_getaffinity",
    "posix_fallocate",
    "O_PATH",
    "O_TMPFILE",
    "memfd_create",
    "waitid",
    "fdatasync",
):
    if not (_name == "waitid" and sys.version_info >= (3, 13)):
        vars(os).pop(_name, None)  # some builds for Linux lack a few too
if hasattr(os, "process_cpu_count"):
    os.process_cpu_count = os.cpu_count  # as in Lib/os.py without `sched_getaffinity`
del time.CLOCK_BOOTTIME
# This is the default of launchd.
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
