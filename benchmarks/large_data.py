"""A sweep of 20 jobs over one large array: lakeshore on each plane beside dask, loky, Ray and a bare write.

    python benchmarks/large_data.py                                 100 MB, all systems there are
    python benchmarks/large_data.py --megabytes 1000 --only sqlite,dask,loky
    python benchmarks/large_data.py --only served --release 49769ae also as of an earlier commit
    python benchmarks/large_data.py --json figures.json             the same, for a program

Each system has two warm worker processes. lakeshore and loky get the array as a plain argument; dask gets it
by `scatter` and Ray by `put`. Only lakeshore keeps jobs and data on disk. The systems take turns, each round
in new processes and with a new array. The median time counts, and the largest size. PostgreSQL is the server
in BENCH_POSTGRES, else one that is started. A system that cannot be started is named with the reason.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import platform
import statistics
import sys
import tempfile
from importlib import metadata
from pathlib import Path

from peers.board import Figure
from peers.release import checked_out
from peers.side import Side, SideError

PLANES = {"sqlite": "SQLite", "postgres": "PostgreSQL", "served": "control plane"}
PEERS = {"dask": "dask", "loky": "loky", "ray": "Ray", "bare": "one hash and write"}
EARLIER = {f"{name}@": f"earlier {title}" for name, title in PLANES.items()}
SYSTEMS = PLANES | PEERS
COLUMNS = {
    "first": "first, s",
    "again": "again, s",
    "store first": "stored",
    "store again": "added again",
    "cache first": "cached",
    "peak": "peak memory",
}
TIMES = ("first", "again")

Figures = dict[str, dict[str, float]]


def one_round(name: str, megabytes: int, python: str, package: Path | None) -> dict[str, float]:
    """Start a system, let it sweep twice, and end it, so that it takes no time from the next one."""
    with (
        tempfile.TemporaryDirectory(prefix="lakeshore-bench-") as folder,
        contextlib.closing(Side(f"sweeps.{name}", Path(folder), python, package=package)) as side,
    ):
        return dict(side.ask("sweep", within=90 + megabytes, megabytes=megabytes))


def in_turns(
    names: list[str], rounds: int, megabytes: int, python: str, release: Path
) -> tuple[Figures, dict[str, str]]:
    """Return each system's median times and largest sizes, and why any was left out."""
    results: dict[str, list[dict[str, float]]] = {}
    skipped: dict[str, str] = {}
    for _ in range(rounds):
        for name in [name for name in names if name not in skipped]:
            try:
                interpreter = python if name in PEERS else sys.executable
                package = release if name in EARLIER else None
                measured = one_round(name.removesuffix("@"), megabytes, interpreter, package)
            except SideError as exc:
                skipped[name] = str(exc)
                results.pop(name, None)
                continue
            results.setdefault(name, []).append(measured)
    return {name: summary(each) for name, each in results.items()}, skipped


def summary(rounds: list[dict[str, float]]) -> dict[str, float]:
    """Return the median and the range of each time, and the maximum of each size."""
    values = {key: [each[key] for each in rounds] for key in rounds[0]}
    figures = {key: statistics.median(each) if key in TIMES else max(each) for key, each in values.items()}
    for key in values.keys() & TIMES:
        figures |= {f"{key}, least": min(values[key]), f"{key}, most": max(values[key])}
    return figures


def print_table(figures: Figures) -> None:
    """Print what was measured, a line for each system."""
    print(f"{'':<22}" + "".join(f"{title:>13}" for title in COLUMNS.values()))
    for name, its in figures.items():
        cells = (f"{its[key]:.3f}" if key in its else "" for key in COLUMNS)
        print((f"{(SYSTEMS | EARLIER)[name]:<22}" + "".join(f"{cell:>13}" for cell in cells)).rstrip())
    print("\nSizes are multiples of the array. The store's includes SQLite's WAL, but not PostgreSQL's.")
    print("The cache is the workers'. The peak is that of the submitter's whole process, with the array.\n")


def print_ranges(figures: Figures) -> None:
    """Print the shortest and the longest time of each sweep."""
    for name, its in figures.items():
        ranges = [
            f"{key} {its[f'{key}, least']:.2f} to {its[f'{key}, most']:.2f} s" for key in TIMES if key in its
        ]
        print(f"range of {(SYSTEMS | EARLIER)[name]}: {', '.join(ranges)}")
    print()


def print_ratios(figures: Figures) -> None:
    """Print lakeshore's times as multiples of each peer's."""
    peers = [name for name in PEERS if name in figures]
    print(f"{'time as a multiple of':<28}" + "".join(f"{PEERS[peer]:>20}" for peer in peers))
    for plane in [name for name in PLANES if name in figures]:
        for key in TIMES:
            cells = (
                f"{figures[plane][key] / figures[peer][key]:.2f}" if key in figures[peer] else ""
                for peer in peers
            )
            print((f"{f'{PLANES[plane]}, {key}':<28}" + "".join(f"{cell:>20}" for cell in cells)).rstrip())
    for plane in PLANES:
        if plane in figures and f"{plane}@" in figures:
            ratio = figures[f"{plane}@"]["first"] / figures[plane]["first"]
            print(f"{PLANES[plane]}, first: {ratio:.2f} times as fast as the earlier commit")
    print()


def targets(figures: Figures) -> list[Figure]:
    """Return the targets, which are set for SQLite and an array of 100 MB."""
    if (mine := figures.get("sqlite")) is None:
        return []
    reached = [
        (f"{title} against {peer}'s first", mine[key] / figures[peer]["first"], goal)
        for title, key, peer, goal in (
            ("first sweep", "first", "dask", 0.7),
            ("first sweep", "first", "bare", 2.0),
            ("the same sweep again", "again", "loky", 2.0),
        )
        if peer in figures
    ]
    reached += [
        ("copies on disk", mine["store first"], 1.1),
        ("copies added by the second sweep", mine["store again"], 0.01),
        ("submitter's peak memory", mine["peak"], 2.0),
    ]
    return [
        Figure(f"SQLite: {title}", "x", value, goal, more_is_better=False) for title, value, goal in reached
    ]


def main() -> None:
    """Run the rounds and print the tables."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--megabytes", type=int, default=100, help="of the array, default 100")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each system, default 3")
    parser.add_argument("--only", default=",".join(SYSTEMS), help=f"of {','.join(SYSTEMS)}")
    parser.add_argument("--release", metavar="COMMIT", help="measure each plane as of this commit too")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures here too")
    parser.add_argument("--peers-python", default=sys.executable, help="the interpreter that has the peers")
    options = parser.parse_args()
    names = options.only.split(",")
    if unknown := set(names) - set(SYSTEMS):
        parser.error(f"no {', '.join(sorted(unknown))}; there are {', '.join(SYSTEMS)}")
    if min(options.megabytes, options.rounds) < 1:
        parser.error("--megabytes and --rounds must be 1 or more")
    versions = {}
    for package in ("jupyter-lakeshore", "distributed", "joblib", "ray"):
        with contextlib.suppress(metadata.PackageNotFoundError):
            versions[package] = metadata.version(package)
    print(f"Python {platform.python_version()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    print(", ".join(f"{package} {version}" for package, version in versions.items()))
    print(f"an array of {options.megabytes} MB; rounds: {options.rounds}\n", flush=True)
    if options.release:
        names += [f"{name}@" for name in names if name in PLANES]
    with checked_out(options.release) as release:
        figures, skipped = in_turns(names, options.rounds, options.megabytes, options.peers_python, release)
    print_table(figures)
    print_ranges(figures)
    print_ratios(figures)
    for figure in targets(figures) if options.megabytes == 100 else ():
        print("\n".join(figure.lines()))
    print(f"load {os.getloadavg()[0]:.1f} at the end")
    for name, reason in skipped.items():
        print(f"skipped: {(SYSTEMS | EARLIER)[name]}: {reason}")
    if options.json:
        told = {"megabytes": options.megabytes, "versions": versions, "figures": figures, "skipped": skipped}
        options.json.write_text(json.dumps(told, indent=2) + "\n")


if __name__ == "__main__":
    main()
