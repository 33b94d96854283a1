"""Run the test suites side by side, each on its own Python, and print a table of the results.

    python3 .ci/spread.py FOLDER               the suites of the full run
    python3 .ci/spread.py FOLDER hosts         only these suites
    python3 .ci/spread.py FOLDER --form gate   the suites of the gate, or with `long`, of the long form

FOLDER keeps the environments, the logs and the outcomes, and in FOLDER/windows the result of .ci/wine.py.
If .ci/run has recorded there which tests the README's command has passed, `quick` does not repeat them.

A failed test is never rerun. A skipped test runs on another Python instead: on the oldest, which has PyTorch
and made the released stores, or on the newest, which has all syntax. The run fails if a test ran on no
Python, unless skips.py accepts the reason.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field, replace
from pathlib import Path

import environments
import skips
import suites
import usage
import wine
from environments import FORMS, NEWEST, OLDEST, VERSIONS, WITH_HUB, WITH_OLD_LIBRARIES, tasks

REST = "not timing and not quick"
ALL = "not timing"
HALF = min(os.cpu_count() or 1, 8)
PROCESSES = 2 * HALF + 1
"""The number of processes in all: two suites with one for each core, and one more.

There are more processes than cores, so that waiting overlaps computing.
"""
PROGRAMS = {
    "LEGACY_PYTHON": "legacy/bin/python",
    "WINDOWS_PYTHON": "windows/python",
    "FIREFOX": "firefox/bin/firefox",
    "GECKODRIVER": "firefox/bin/geckodriver",
    "VOILA": "voila/bin/voila",
}
"""The variables that tell the tests where .ci/run has installed a program in FOLDER."""


@dataclass(frozen=True)
class Run:
    """One call of pytest. It runs a suite of tests/suites.py, or else the `tests` that are listed."""

    suite: str
    python: str
    markers: str = REST
    processes: int = 1
    tests: tuple[str, ...] = ()
    has_gate_files: bool = True

    @property
    def name(self) -> str:
        """The name of the run's files."""
        return f"{self.suite}-{self.python}"


@dataclass(frozen=True)
class Outcome:
    """What tests/conftest.py records of a run. `skipped` maps the ids of tests or files to their reasons."""

    suite: str
    python: str
    passed: list[str]
    failed: list[str]
    skipped: dict[str, str]
    seconds: float
    exit_code: int
    cpu_seconds: dict[str, float] = field(default_factory=dict)
    """What pytest's own processes have used, by file."""

    @property
    def covered(self) -> list[str]:
        """The tests that have run, and those that the long form has left to the ordinary run."""
        unchanged = [test for test, reason in self.skipped.items() if reason == skips.UNCHANGED]
        return [*self.passed, *self.failed, *unchanged]


def timing(files: list[str]) -> Run:
    """Return the run of the timing tests in these files. No other suite runs beside it."""
    return Run("timing", OLDEST, "timing", PROCESSES, tuple(files))


def rest_of(suite: str, python: str, processes: int = 1) -> Run:
    """Return the run of what the gate has left of a suite."""
    return Run(suite, python, processes=processes, has_gate_files=False)


# In each plan the longest runs come first, so that the short ones fill the gaps at the end.
GATE = (
    Run("main", OLDEST, processes=HALF + 1),
    Run("quick", OLDEST, "quick", HALF),
    Run("core", OLDEST, processes=HALF),
)
PLANS = {
    "gate": (
        # These tests leave a core free, which .ci/run uses for lint and docs at the start.
        timing([file for file in tasks.timing_files() if suites.includes("gate", file)]),
        *GATE,
        Run("smoke", NEWEST, ALL),
    ),
    "full": (
        *GATE,
        rest_of("libraries", OLDEST),
        rest_of("stores", NEWEST, HALF),
        rest_of("hosts", OLDEST, HALF),
        rest_of("cells", OLDEST, HALF),
        rest_of("queue", NEWEST, HALF),
        rest_of("browser", OLDEST),
        Run("versions", NEWEST),
        Run("language", NEWEST, "quick"),
        Run("macos", OLDEST, ALL),
        *(Run("smoke", version, ALL) for version in reversed(VERSIONS[1:])),  # `quick` has it on the oldest
        timing(tasks.timing_files()),
    ),
    "long": (
        Run("hosts", "3.14", processes=HALF),
        Run("cells", "3.14", processes=HALF),
        Run("libraries", OLDEST),
        Run("quick", OLDEST, "quick", HALF),
        Run("stores", NEWEST, processes=HALF),
        Run("browser", "3.13"),
        Run("queue", NEWEST, processes=HALF),
        Run("versions", NEWEST),
        Run("tables", WITH_OLD_LIBRARIES, ALL),
        Run("language", NEWEST, "quick"),
        Run("windows", wine.VERSION, ALL),
        Run("macos", "3.14", ALL),
        Run("hub", WITH_HUB, ALL),
        *(Run("bytecode", version, "quick") for version in VERSIONS[1:-1]),
        timing(tasks.timing_files()),
    ),
}


def file_of(test: str) -> str:
    """Return the file in the id of a test. The id of a whole file is its path."""
    return test.partition("::")[0]


def read_outcome(folder: Path, suite: str, python: str) -> Outcome:
    """Read the record of a run. A pytest that has crashed leaves none."""
    path = folder / f"{suite}-{python}.json"
    if not path.exists():
        return Outcome(suite, python, passed=[], failed=[], skipped={}, seconds=0, exit_code=1)
    return Outcome(suite, python, **json.loads(path.read_text("utf-8")))


def readme_outcomes(folder: Path) -> list[Outcome]:
    """Return the record of the README's tests, if there is one. `quick` tries those that were skipped."""
    if not (folder / f"basic-{OLDEST}.json").exists():
        return []
    return [replace(read_outcome(folder, "basic", OLDEST), skipped={})]


def arguments_of(run: Run, folder: Path) -> list[str]:
    """Return the arguments of pytest for a run."""
    arguments = ["-q", "-rfE", "-p", "no:cacheprovider", *tasks.NBVAL, "-m", run.markers]
    arguments += ["--durations=0", "--durations-min=8"]
    if run.python == OLDEST:  # on another Python, the long form is the first to run the ordinary tests
        arguments.append("--long-only")
    if not run.has_gate_files:
        arguments.append("--without-suite=gate")
    if run.processes > 1 and run.markers != "timing":
        arguments += ["-n", str(run.processes), *tasks.BY_FILE]
    listing = folder / f"{run.name}.txt"
    if run.suite == "quick":
        passed = [test for outcome in readme_outcomes(folder) for test in outcome.passed]
        listing.write_text("\n".join(passed), "utf-8")
        arguments.append(f"--without={listing}")
    if not run.tests:
        return [*arguments, f"--suite={run.suite}", "tests", "notebooks"]
    listing.write_text("\n".join(run.tests), "utf-8")
    return [*arguments, f"--only={listing}", *sorted({file_of(test) for test in run.tests})]


def execute(run: Run, folder: Path) -> Outcome:
    """Run pytest, and print its output once it has ended."""
    record = folder / f"{run.name}.json"
    record.unlink(missing_ok=True)
    log = folder / f"{run.name}.log"
    pythons = [environments.python_of(folder, version) for version in VERSIONS]
    command = [environments.python_of(folder, run.python), "-m", "pytest", *arguments_of(run, folder)]
    print(f"--- {run.suite} starts on Python {run.python}", flush=True)
    with tasks.isolated() as env, log.open("wb") as output:
        for name in ("UV_CONSTRAINT", "PIP_CONSTRAINT"):  # the tests install packages as a user does
            env.pop(name, None)
        env["TEST_OUTCOMES"] = str(record)
        env["TEST_PYTHONS"] = os.pathsep.join(str(python) for python in pythons if python.exists())
        env["PATH"] += os.pathsep + str(folder / "programs" / "bin")
        env |= {name: str(folder / path) for name, path in PROGRAMS.items() if (folder / path).exists()}
        tasks.run(command, env=env, stdout=output, stderr=subprocess.STDOUT)
    print(f"--- {run.suite} on Python {run.python}\n{log.read_text('utf-8', 'replace')}", flush=True)
    return read_outcome(folder, run.suite, run.python)


def execute_all(runs: list[Run], folder: Path) -> list[Outcome]:
    """Start each run as soon as enough processes are free. Return the outcomes in the order of the runs."""
    futures: dict[Run, Future[Outcome]] = {}
    with ThreadPoolExecutor(PROCESSES) as pool:
        while len(futures) < len(runs):
            active = {run: future for run, future in futures.items() if not future.done()}
            n_free = PROCESSES - sum(run.processes for run in active)
            run = next(run for run in runs if run not in futures)
            if run.processes <= n_free:
                futures[run] = pool.submit(execute, run, folder)
            else:
                wait(active.values(), return_when=FIRST_COMPLETED)
    return [futures[run].result() for run in runs]


def runs_of_skipped(outcomes: list[Outcome]) -> list[Run]:
    """Return the runs that try the skipped tests and files on another Python."""
    ran = {test for outcome in outcomes for test in outcome.covered}
    skipped = {
        test
        for outcome in outcomes
        for test, reason in outcome.skipped.items()
        if test.startswith("tests/") and test not in ran and reason not in skips.ACCEPTED
    }
    on_oldest = {test for outcome in outcomes if outcome.python == OLDEST for test in outcome.skipped}
    runs = [
        Run("skipped", NEWEST, ALL, 1, tuple(sorted(skipped & on_oldest))),  # these take a few seconds
        Run("skipped", OLDEST, ALL, PROCESSES, tuple(sorted(skipped - on_oldest))),
    ]
    return [run for run in runs if run.tests]


def never_run(outcomes: list[Outcome]) -> dict[str, str]:
    """Return the tests and files that were skipped and ran nowhere else, with the reasons."""
    ran = {test for outcome in outcomes for test in outcome.covered}
    ran |= {file_of(test) for test in ran}
    skipped = [item for outcome in outcomes for item in outcome.skipped.items()]
    skipped.sort(key=lambda item: item[1] not in skips.ACCEPTED)  # an accepted reason must not hide another
    return {test: reason for test, reason in skipped if test not in ran}


def problems_of(outcomes: list[Outcome]) -> list[str]:
    """Return the reasons why the whole run has failed."""
    problems = []
    for outcome in outcomes:
        run = f"{outcome.suite} on Python {outcome.python}"
        problems += [f"{run}: {test} failed" for test in outcome.failed]
        if outcome.exit_code not in (0, tasks.NO_TESTS) and not outcome.failed:
            problems.append(f"{run}: pytest ended with the status {outcome.exit_code}")
        elif not (outcome.covered or outcome.suite == "skipped"):
            problems.append(f"{run}: the whole suite was skipped")
    for test, reason in never_run(outcomes).items():
        if reason not in skips.ACCEPTED:
            problems.append(f"{test} ran on no Python: {reason}")
    return problems


def report_files(outcomes: list[Outcome], started: dict[str, usage.Usage]) -> None:
    """Print the cost of each file that has used a CPU second, in pytest and in the processes of its tests."""
    seconds = Counter({file: each.cpu_seconds for file, each in started.items()})
    for outcome in outcomes:
        seconds.update(outcome.cpu_seconds)
    print("| CPU seconds | Python processes | File | In the gate |\n|---|---|---|---|")
    for file, total in seconds.most_common():
        if total >= 1:
            share = "all tests" if suites.includes("gate", file) else "quick tests"
            print(f"| {total:.0f} | {started.get(file, usage.Usage()).n_pythons} | {file} | {share} |")
    n_pythons = sum(each.n_pythons for each in started.values())
    print(f"| {sum(seconds.values()):,.0f} | {n_pythons:,} | all files | |\n")


def report(outcomes: list[Outcome]) -> None:
    """Print the table of the runs, and why some tests ran nowhere."""
    print("| Suite | Python | Passed | Failed | Skipped | Minutes |\n|---|---|---|---|---|---|")
    for each in outcomes:
        counts = f"{len(each.passed):,} | {len(each.failed):,} | {len(each.skipped):,}"
        print(f"| {each.suite} | {each.python} | {counts} | {each.seconds / 60:.1f} |")
    for reason, count in Counter(never_run(outcomes).values()).most_common():
        print(f"{count:4} ran on no Python: {reason}")


def main() -> int:
    """Run the suites that the command line names, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder", type=lambda text: Path(text).resolve())
    parser.add_argument("suites", nargs="*")
    parser.add_argument("--form", choices=FORMS, default="full")
    parser.add_argument("--list", action="store_true", help="only print the names of the suites")
    options = parser.parse_args()
    plan = PLANS[options.form]
    if unknown := set(options.suites) - {run.suite for run in plan}:
        parser.error(f"unknown suites: {', '.join(sorted(unknown))}")
    runs = [run for run in plan if run.suite in options.suites or not options.suites]
    if options.suites:  # the gate does not run beside them
        runs = [replace(run, has_gate_files=True) for run in runs]
    if options.list:
        print(*dict.fromkeys(run.suite for run in runs))
        return 0
    if options.form == "long":
        os.environ["LONG_TESTS"] = "1"
    for version in (OLDEST, NEWEST) if options.form == "gate" else VERSIONS:
        if not environments.python_of(options.folder, version).exists():
            parser.error(f"Python {version} is missing. Run .ci/environments.py first.")
    started = time.monotonic()
    outcomes = readme_outcomes(options.folder) if any(run.suite == "quick" for run in runs) else []
    with usage.sampling() as sampler:
        outcomes += execute_all(runs, options.folder)
        outcomes += execute_all(runs_of_skipped(outcomes), options.folder)
    report_files(outcomes, sampler.files)
    report(outcomes)
    print(f"The suites took {(time.monotonic() - started) / 60:.1f} minutes together.")
    problems = problems_of(outcomes)
    for problem in problems:
        print(f"error: {problem}")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
