"""The integration of matplotlib."""

from lakeshore.base.integrations.facts import EVERYWHERE, OF_ARRAYS, OF_PLOTS, Integration, Role

INTEGRATION = Integration(
    classes={Role.FIGURE: "matplotlib.figure:Figure"},
    untracked=r"matplotlib\..*rcParams",
    carried_calls=r"matplotlib\.(pyplot|rc|style|use)|pylab\.|matplotlib_inline\.",
    resumable_calls=r"matplotlib\.",
    read_only={EVERYWHERE: OF_PLOTS | OF_ARRAYS},
    # It falls back on this directory if the home directory is read-only.
    default_paths={"MPLCONFIGDIR": "{temp}/matplotlib-????????"},
)
