"""Write down the earlier statements for one job of a sweep. `lakeshore.cells.replay` runs them."""

from __future__ import annotations

import ast
from collections.abc import Mapping

from lakeshore.analysis.syntax import called_name
from lakeshore.analysis.top_values import Path
from lakeshore.cell_jobs.reuse.history.plan import Preparation
from lakeshore.cell_jobs.reuse.history.records import STATE, Executed
from lakeshore.cell_jobs.reuse.statement import digest_of_repr
from lakeshore.cell_jobs.sweeps.edits import edited
from lakeshore.cell_jobs.sweeps.upstream import Upstream
from lakeshore.cells.request import Repeated, Replay


def replay_of(upstream: Upstream, sources: Mapping[Path, str]) -> Replay:
    """Return what a job runs before its cell, given the source of each swept value."""
    plan = upstream.plan
    preparations = plan.preparations
    statements = []
    assigned = {name for each in preparations for name in each.literals}
    for node, preparation in zip(plan.nodes, preparations, strict=False):
        record = node.record
        sites = {path: site for path, site in upstream.sites.items() if site.record is record}
        edits = [editor(sources[path]) for path, site in sites.items() for editor in site.editors]
        statements += _literals(preparation)
        statements.append(_repeated(record, edited(record.source, edits), preparation))
        drawn = sorted(name.removeprefix(STATE) for name in node.seeded & record.changes)
        if drawn and _is_import(record):
            above = filter(_is_import, upstream.statements[: node.index])
            statements[-1].update({"drawn": drawn, "earlier_imports": [each.source for each in above]})
        assigned.update(filter(str.isidentifier, record.assigns))
    statements += _literals(preparations[-1])
    seeded = [*(node.seeded for node in plan.nodes), upstream.seeded]
    states = [
        [each.states.get(name) for name in sorted(names)]
        for each, names in zip(preparations, seeded, strict=True)
    ]
    return Replay(
        statements=statements,
        states=_by_label(preparations[-1].states),
        rebuilt=sorted(assigned - plan.inputs),
        temporary=sorted(name for name in assigned if not plan.is_final(name)),
        repeats_effects=upstream.repeats_effects,
        digest=digest_of_repr([each["code"].lstrip("#\n") for each in statements], states),
    )


def _is_import(record: Executed) -> bool:
    return (
        any(isinstance(each, (ast.Import, ast.ImportFrom)) for each in record.tree().body)
        and not record.is_block
    )


def _literals(preparation: Preparation) -> list[Repeated]:
    source = "\n".join(f"{name} = {literal}" for name, literal in preparation.literals.items())
    return [_repeated(Executed(0, 1, source), source, Preparation())] if source else []


def _repeated(record: Executed, source: str, preparation: Preparation) -> Repeated:
    # Empty comments keep the line numbers. The other lines of its cell may have a credential.
    code = "#\n" * (record.line - 1) + source
    statement = record.tree().body[0]
    return Repeated(
        code=code,
        file=f"<ipython-input-{record.count}-{digest_of_repr(code).hex()[:12]}>",
        count=record.count,
        title=record.title,
        states=_by_label(preparation.states),
        unused=[name.removeprefix(STATE) for name in preparation.unused],
        only_makes_folders=isinstance(statement, ast.Expr)
        and called_name(statement.value) in ("mkdir", "makedirs"),
    )


def _by_label(states: Mapping[str, bytes]) -> dict[str, bytes]:
    return {name.removeprefix(STATE): state for name, state in states.items()}
