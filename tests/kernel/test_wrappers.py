"""`--python` with a wrapper: kernels and jobs run inside it, and other environments do not."""

import contextlib
import os
import shlex
import subprocess
import sys

import pytest
from support.lab_machine import SYSTEM_PYTHON
from support.notebook import notebooks
from support.slurm_cluster import needs_slurm

import lakeshore
from lakeshore.cli import app
from lakeshore.planes.ssh.address import SshAddress
from lakeshore.planes.ssh.command import Ssh
from lakeshore.planes.ssh.host import Host
from lakeshore.planes.ssh.setup import Setup
from lakeshore.planes.ssh.tools import existing_python

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
WHERE = "(__import__('os').environ.get('INSIDE'), __import__('of_site').NAME)"
INSIDE = "('yes', 'site')"


def write(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


def container(lab, name):
    """Write a rootless container that clears the variables, prints banners, and alone has its Python."""
    image, mount = lab.folder / f"{name}-image", lab.folder / f"{name}-mount"
    subprocess.run([SYSTEM_PYTHON, "-m", "venv", "--copies", "--without-pip", image], check=True)
    (image / "of_site.py").write_text("NAME = 'site'")
    mount.mkdir()
    inner = f'mount --bind {image} {mount} && cd / && PYTHONPATH={mount} {mount}/bin/python "$@"'
    start = (
        f'env -i HOME="$HOME" PATH=/usr/bin:/bin INSIDE=yes unshare -Urm sh -c {shlex.quote(inner)} sh "$@"'
    )
    return write(lab.bin / name, f"printf 'Welcome'; {start}; status=$?; echo Goodbye; exit $status")


def module(lab, name):
    (lab.folder / name).mkdir()
    (lab.folder / name / "of_site.py").write_text("NAME = 'site'")
    return write(
        lab.bin / name, f'export INSIDE=yes PYTHONPATH={lab.folder / name}\nexec {SYSTEM_PYTHON} "$@"'
    )


def check_kernel(folder, home, *options):
    assert app.run(["kernel", "add", "--name", "site", *map(str, options)]) == 0
    with notebooks(folder, home, "lakeshore-site") as notebook:
        nb = notebook()
        assert nb.ok("x = 42", WHERE) == INSIDE
        assert nb.run('!python -c "import lakeshore, of_site; print(of_site.NAME)"').stdout.split() == [
            "site"
        ]
        assert nb.ok(f"%%lakeshore run gpu\nseen = {WHERE}", "seen") == INSIDE
        nb.kill()
        assert nb.ok(WHERE) == INSIDE
        nb.restart()
        assert nb.ok(WHERE) == INSIDE
        nb.ok("x = 42", "%lakeshore kernel stop")
        assert nb.ok(f"x, {WHERE}") == f"(42, {INSIDE})"
        nb.ok("%lakeshore kernel stop")


def test_a_kernel_and_its_jobs_stay_in_a_container(lab, folder, home):
    check_kernel(folder, home, "gpubox", "--python", container(lab, "boxed").name)


@pytest.mark.long
def test_a_kernel_on_this_machine_stays_in_a_module(folder, home, tmp_path, request):
    request.addfinalizer(lambda: app.run(["disconnect", "localhost", "--stop"]))
    (tmp_path / "of_site.py").write_text("NAME = 'site'")
    text = f'export INSIDE=yes PYTHONHOME={sys.base_prefix} PYTHONPATH={tmp_path}\nexec {sys.executable} "$@"'
    check_kernel(folder, home, "localhost", "--python", write(tmp_path / "my python", text))


@pytest.mark.long
@needs_slurm
def test_a_compute_node_starts_the_kernel_in_a_container(cluster, folder, home, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SSH", cluster.ssh)
    check_kernel(folder, home, "cluster", "--slurm=--gres=gpu:1", "--python", container(cluster, "on-node"))


@pytest.mark.long
def test_only_the_jobs_of_the_wrapper_run_inside_it(lab):
    def inside(python, **options):
        with contextlib.closing(lakeshore.connect("gpubox", python=str(python), **options)) as plane:
            queue = lakeshore.SyncQueue("gpu", dispatch=plane)
            call = lakeshore.thunk(lambda: os.environ.get("INSIDE"))
            return queue.result(queue.submit(call), timeout=120)

    try:
        assert inside(module(lab, "loaded")) == "yes"
        assert inside(container(lab, "python3").name) == "yes"
        (lab.bin / "python3").unlink()
        assert inside(SYSTEM_PYTHON) is None
        assert inside(f"env 'INSIDE=a command' {SYSTEM_PYTHON}") == "a command"
        (lab.folder / "hidden").mkdir()
        module(lab, "of-setup").rename(lab.folder / "hidden" / "of-setup")
        assert inside("of-setup", setup=f"PATH=$PATH:{lab.folder}/hidden") == "yes"
    finally:
        lakeshore.disconnect()


def test_wrappers_are_recognized_and_isolating_ones_are_refused(lab):
    ssh = Ssh(SshAddress.read("gpubox"))
    host, setup = Host(ssh), Setup(ssh, "", is_for_slurm=False)

    def found(text):
        return existing_python(host, str(write(lab.bin / "tried", text)), setup)

    assert not existing_python(host, SYSTEM_PYTHON, setup).launcher
    renamed = found(f"""exec bash -c 'exec -a "$0" {SYSTEM_PYTHON} -B "$@"' "$0" "$@" """)
    assert renamed.launcher
    assert host.run(f"{renamed.command} -c 'import sys; print(sys.flags.dont_write_bytecode)'") == ["1"]
    for text, reason in [
        (f'exec unshare -Urpf --mount-proc {SYSTEM_PYTHON} "$@"', "process ids"),
        (f"""exec unshare -Urm sh -c 'mount -t tmpfs x /tmp; exec {SYSTEM_PYTHON} "$@"' sh "$@" """, "/tmp"),
        (f'exec {SYSTEM_PYTHON} "$@" 7<&-', "descriptors"),
        (f"exec {SYSTEM_PYTHON} $*", r'"\$@"'),
    ]:
        with pytest.raises(lakeshore.NotSupported, match=reason):
            found(text)
