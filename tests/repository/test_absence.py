"""The shared checks that something is absent can fail."""

import contextlib
import gzip
import sqlite3

import pytest
from support.stored_texts import assert_not_stored, found_in
from support.waiting import disappearing

from lakeshore.kernel.saving import head


@pytest.mark.parametrize("encode", [bytes, head.encode, gzip.compress], ids=["plain", "save", "gzip"])
def test_a_stored_secret_is_found(tmp_path, encode):
    (tmp_path / ".hidden").mkdir()
    (tmp_path / ".hidden" / "file").write_bytes(b"before" + encode(b"public hunter2 " * 20) + b"after")
    assert_not_stored(tmp_path, "sesame", control="public")
    with pytest.raises(AssertionError, match="hunter2"):
        assert_not_stored(tmp_path, "sesame", "hunter2", control="public")


def test_a_secret_across_two_pages_of_a_database_is_found(tmp_path):
    secrets = [f"secret-{number:06}" for number in range(2000)]
    path = tmp_path / "dispatch.sqlite"
    with contextlib.closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE payload AS SELECT ? AS data", ["".join(secrets)])
    assert found_in(path.read_bytes(), *secrets) != secrets
    assert found_in(tmp_path, *secrets) == secrets


def test_a_search_in_the_wrong_place_fails(tmp_path):
    (tmp_path / "dispatch.sqlite").write_text("public")
    with pytest.raises(AssertionError, match="control"):
        assert_not_stored(tmp_path.glob("*.db*"), "hunter2", control="public")


def test_only_what_was_there_and_is_gone_has_disappeared(tmp_path):
    with pytest.raises(AssertionError, match="finds nothing"), disappearing(tmp_path.iterdir):
        pass
    (tmp_path / "draft").touch()
    with pytest.raises(AssertionError, match="not true"), disappearing(tmp_path.iterdir, timeout=0):
        pass
    with disappearing(tmp_path.iterdir, timeout=0):
        (tmp_path / "draft").unlink()
