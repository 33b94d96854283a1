"""``pip install -U`` only replaces a release with a higher version, so each release needs its own."""

import re
from datetime import date

import pytest
from packaging.version import Version
from released.releases import PINNED, RELEASES, ROOT, from_history

from lakeshore import __version__

pytestmark = pytest.mark.quick


def sections():
    """Return the version and the date of each section of the changelog."""
    headings = re.findall(r"^## (.*)$", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)
    matches = [re.fullmatch(r"(\S+) \((\d{4}-\d\d-\d\d)\)", heading) for heading in headings]
    assert all(matches), f"each heading must have the form `## VERSION (YYYY-MM-DD)`: {headings}"
    return [(Version(match[1]), date.fromisoformat(match[2])) for match in matches]


def test_the_version_is_higher_than_that_of_every_pinned_release():
    assert Version(__version__) > max(Version(release.version) for release in RELEASES)


def test_every_pinned_folder_is_in_the_table():
    folders = {
        path.name for path in PINNED.iterdir() if path.is_dir() and not path.name.startswith(("_", "."))
    }
    assert folders | {"."} == {release.folder for release in RELEASES}
    assert all(release.commit.startswith(release.folder) for release in RELEASES[1:])


@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.commit[:8])
def test_the_table_has_the_version_that_the_commit_reports(release):
    from_history("cat-file", "-e", RELEASES[0].commit)  # in a whole history, an unknown commit is an error
    assert release.commit in from_history("rev-list", "HEAD").decode().split()
    source = from_history("show", f"{release.commit}:lakeshore/version.py").decode()
    assert f'__version__ = "{release.version}"' in source


def test_the_changelog_starts_with_a_dated_section_for_this_version():
    versions, dates = zip(*sections(), strict=True)
    assert versions[0] == Version(__version__)
    assert list(versions) == sorted(set(versions), reverse=True)
    assert list(dates) == sorted(dates, reverse=True)
    assert {Version(release.version) for release in RELEASES} <= set(versions)
