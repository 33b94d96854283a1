"""Run a project with and without jobs, before and after its edit, and compare the values and files."""

import os
import tempfile
from pathlib import Path
from typing import NamedTuple

from differential import forks, formats
from differential.projects import Project

WRONG = "wrong"
REUSED = "reused"
RUN_AGAIN = "run again"
NOT_REUSED = "run again despite --attach"
FAILURES = (NOT_REUSED, WRONG)


class Result(NamedTuple):
    """How a case has ended. `description` shows the case, and is empty if the outcome is the expected one."""

    seed: int
    edit_kind: str
    outcome: str
    description: str


def run_case(seed, samples):
    """Run the case of a seed in a temporary directory."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        root = Path(name).resolve()
        os.environ["IPYTHONDIR"] = str(root / "ipython")
        case = Case(seed, samples, root)
        outcome = case.run()
        description = "" if outcome in (REUSED, RUN_AGAIN) else case.describe()
    return Result(seed, case.edit.kind, outcome, description)


class World:
    """A copy of a project, and the kernels that have run its notebook."""

    def __init__(self, root, project, *, is_plain):
        self.folder = root / "project"
        self.sessions = []
        self._project = project
        self._is_plain = is_plain
        project.write(self.folder)

    def run_all(self, cells):
        session = forks.run_all(self.folder, cells, self._project.expressions, is_plain=self._is_plain)
        self.sessions.append(session)
        return session

    def files(self):
        paths = (path for path in self.folder.parent.rglob("*") if "__pycache__" not in path.parts)
        return {
            os.path.relpath(path, self.folder): "a folder" if path.is_dir() else formats.content_of(path)
            for path in paths
        }


class Case:
    """One project, in a plain kernel and in one with jobs."""

    def __init__(self, seed, samples, root):
        self.project = Project(seed, samples)
        self.edit = self.project.choose_edit()
        self.differences = []
        self._root = root
        self._attaches = False
        self._plain = World(root / "plain", self.project, is_plain=True)
        self._ours = World(root / "ours", self.project, is_plain=False)

    def run(self):
        """Run the notebook before and after the edit, and return the outcome."""
        project = self.project
        edit = self.edit
        is_undone = edit.kind == "cell" and not project.growing and project.random.random() < 0.5
        # Nobody can answer a question here, so each cell runs again unless it attaches.
        self._attaches = edit.kind == "none" and not project.undoes_outputs
        with forks.worker(self._root / "home", n_kernels=2 + is_undone):
            self._compare(project.cells, {})
            appended = self._plain.files()
            edit.apply(self._plain.folder)
            edit.apply(self._ours.folder)
            edited = self._plain.files()
            # A reused job does not append again. That is right only if the file is as the job left it.
            kept = {path: appended[path] for path in project.growing if edited.get(path) == appended[path]}
            self._compare([cell.replace(edit.old, edit.new) for cell in project.cells], kept)
            if is_undone:
                self._compare(project.cells, {})
        return self._outcome()

    def _compare(self, cells, if_reused):
        if self.differences:
            return
        expected = self._plain.run_all(cells)
        assert not expected.has_failed, f"the generated notebook is invalid:\n{expected.output}"
        if self._attaches:
            cells = [cell.replace(forks.RUN, forks.RUN.replace("\n", " --attach\n")) for cell in cells]
        actual = self._ours.run_all(cells)
        files = self._plain.files()
        if actual.jobs[:1] == self._ours.sessions[0].jobs[:1]:
            files |= if_reused
        self.differences += _differences(expected.values, actual.values)
        self.differences += _differences(files, self._ours.files())

    def _outcome(self):
        if self.differences:
            return WRONG
        first, second, *_ = self._ours.sessions
        if self._attaches:
            return REUSED if first.jobs == second.jobs else NOT_REUSED
        return RUN_AGAIN if set(first.jobs).isdisjoint(second.jobs) else WRONG

    def describe(self):
        """Return the notebook, the edit, the output of the last kernel, and what is wrong."""
        parts = [
            *self.project.cells[1:],
            "lib.py:" + (self._ours.folder / "lib.py").read_text().removeprefix(formats.IMPORTS).rstrip(),
            f"The edit: {self.edit.text}",
            f"Kernel {len(self._ours.sessions)}: {self._ours.sessions[-1].output}",
        ]
        return "\n--\n".join(parts) + "\n".join(self.differences)


def _differences(expected, actual):
    return [
        f"{name}: expected {str(expected.get(name))[:80]}, got {str(actual.get(name))[:80]}"
        for name in sorted(expected.keys() | actual.keys())
        if expected.get(name) != actual.get(name)
    ]
