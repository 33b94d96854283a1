"""The comparisons of `FileVersion`."""

import os
import shutil

import pytest

from lakeshore.base.file_version import FileVersion, PortableVersion


def test_a_copy_is_equal_only_between_machines(tmp_path):
    file = tmp_path / "a"
    file.write_text("data")
    os.utime(file, ns=(10**9, 10**9))
    before = FileVersion.of(file.stat())
    copy = FileVersion.of(shutil.copy2(file, tmp_path / "b").stat())
    renamed = FileVersion.of(file.rename(tmp_path / "c").stat())
    assert str(copy.portable) == str(before.portable) == "4 1000000000"
    assert copy.ignoring_status() != before.ignoring_status() == renamed.ignoring_status()


@pytest.mark.parametrize(
    ("size_bytes", "modified_ns", "expected"),
    [(4, 10**9, True), (4, 10**9 + 100, True), (4, 10**9 + 7, False), (4, 0, False), (5, 10**9, False)],
)
def test_rounded_times(size_bytes, modified_ns, expected):
    exact = PortableVersion(4, 10**9 + 123)
    assert PortableVersion(size_bytes, modified_ns).may_be_rounded(exact) is expected
