"""Refuse the backends of ``%matplotlib`` whose figures a job cannot show."""

from lakeshore.cell_jobs.client.code import MAGIC_REFUSALS


def _refusal(arguments: str) -> str | None:
    if arguments.strip() in ("", "inline"):
        return None
    return "a job can only show static figures. Use %matplotlib inline."


MAGIC_REFUSALS.add("matplotlib", _refusal)
