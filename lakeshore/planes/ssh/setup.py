"""Run the commands of ``--setup`` before anything is installed, to see what they provide on a host."""

from __future__ import annotations

import os
import re
import shlex
from typing import Final, NamedTuple

from lakeshore.planes.ssh.command import Ssh
from lakeshore.planes.ssh.host import quote_path

_VARIABLE: Final = re.compile(r"\$(\{[A-Za-z_]\w*\}|[A-Za-z_]\w*)", re.ASCII)
# Files instead of pipes, which a program that the commands start in the background would keep open.
_COLLECT: Final = """\
cd; out=$(mktemp) err=$(mktemp)
trap 'cat "$out"; tail -n 4 "$err" >&2; rm -f "$out" "$err"' EXIT
/bin/bash -lc {script} bash "$PATH" {arguments} >"$out" 2>"$err" || exit 1
[ "$(tail -n 1 "$out")" = answered ] || {{ echo 'remove `exit` and `exec` from --setup' >"$err"; exit 1; }}
"""
# As in `lakeshore.agent.workers`, this is a login shell that reads the commands from its input.
_SCRIPT: Final = """\
PATH=$PATH:$1 lakeshore_question=$2 lakeshore_guard=$3
set --
unset PYTHONHOME PYTHONPATH
lakeshore_before=":$(type -P python):$(type -P python3):"
lakeshore_answer() { trap - DEBUG ERR; set -e; cd; echo; eval "$lakeshore_question"; echo answered; }
[ -z "$lakeshore_guard" ] || export SLURM_TMPDIR=/dev/null/none  # the guard cannot see into other scripts
exec 8>&1 >&2
trap 'echo "the commands of --setup failed with status $?. Correct them, and try again" >&2' ERR
set -eT
trap "$lakeshore_guard" DEBUG
eval "$(cat)"
lakeshore_answer >&8
"""
_OUTSIDE_ALLOCATION: Final = r"""
case $BASH_COMMAND in *\$SLURM_*|*\${SLURM_*|srun\ *)
  [ $BASH_SUBSHELL = 0 ] || { kill -KILL $$; exit 1; }
  lakeshore_cut=1; lakeshore_answer >&8; exit 0
esac
"""
"""Stops before a command that needs an allocation, since ``rm -r $SLURM_TMPDIR/*`` must not run elsewhere."""
_SELECTED: Final = """\
found=
for name in python3 python; do
  path=$(type -P $name) || continue
  case $path in /usr/bin/*|/bin/*) continue;; esac
  "$path" -c 'import sys; sys.exit(sys.version_info < (3, 11))' >&2 || continue
  case $known in *":$path:"*) ;; *) found=$path;; esac
done
echo "$found"; echo "${lakeshore_cut:-}"
"""


class Selection(NamedTuple):
    """The interpreter that the commands put on the PATH, if any, and whether only some of them have run."""

    python: str | None
    is_partial: bool


class Setup(NamedTuple):
    """The commands for one host. The methods raise `SshFailed` if those fail."""

    ssh: Ssh
    commands: str
    is_for_slurm: bool

    def __repr__(self) -> str:
        return "<setup>"  # the commands may export a token

    def ask(self, question: str) -> list[str]:
        """Run a bash script after the commands. The result ends with the lines of its output."""
        guard = _OUTSIDE_ALLOCATION if self.is_for_slurm else ""
        script = _COLLECT.format(script=shlex.quote(_SCRIPT), arguments=shlex.join([question, guard]))
        return self.ssh.run(script, send=lambda file: file.write(os.fsencode(self.commands)))[:-1]

    def selection(self) -> Selection:
        """Return the Python that the commands select. They may activate one that the login already has."""
        known = "" if activates(self.commands) else "$lakeshore_before"
        *_, python, cut = self.ask(f"known={known}\n{_SELECTED}")
        return Selection(python or None, bool(cut))

    def directory(self, path: str) -> str:
        """Create a directory whose path may have ``~`` and variables, and return its absolute path."""
        first, *rest = _VARIABLE.split(path)
        word = quote_path(first)
        for name, text in zip(rest[::2], rest[1::2], strict=True):
            word += f'"${{{name.strip("{}")}:?it is not set there}}"{shlex.quote(text)}'
        return self.ask(f'mkdir -p -- {word}; cd -- {word}; file=$(mktemp ./XXXXXX); rm "$file"; pwd')[-1]


def activates(commands: str) -> bool:
    """Return whether commands appear to activate a conda or virtual environment."""
    return re.search(r"/activate\b|\b(conda|\w*mamba|source) activate\b", commands) is not None
