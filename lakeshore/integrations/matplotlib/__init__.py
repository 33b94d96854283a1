"""A worker has no screen, and matplotlib keeps its settings and open figures outside all variables."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    untracked=r"matplotlib\..*rcParams",
    carried_calls=r"matplotlib\.(pyplot|rc|style|use)|pylab\.|matplotlib_inline\.",
    resumable_calls=r"matplotlib\.",
    # It falls back on this directory if the home directory is read-only.
    default_paths={"MPLCONFIGDIR": "{temp}/matplotlib-????????"},
)
