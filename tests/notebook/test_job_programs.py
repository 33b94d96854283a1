"""A job finds the programs of its worker's environment, even if the kernel's was not activated."""

import sys

from support.projects import project


def test_python_in_a_job_is_that_of_the_automatic_worker_and_the_kernel_keeps_its_path(tmp_path):
    with project(tmp_path) as start:
        kernel = start(PATH="/usr/bin:/bin")
        kernel.ok("import os, shutil")
        kernel.ok("%%lakeshore run cpu\nprefix = !python -c 'import sys; print(sys.prefix)'")
        assert kernel.ok("list(prefix)") == repr([sys.prefix])
        kernel.ok("os.environ['PATH'] += ':/opt/tools'")
        kernel.ok("%%lakeshore run cpu\nfound = shutil.which('python3')")
        assert kernel.ok("found") == repr(f"{sys.prefix}/bin/python3")
        assert kernel.ok("os.environ['PATH']") == "'/usr/bin:/bin:/opt/tools'"
