"""SymPy keeps its printing options outside all variables, but jobs and recovered kernels need them."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    # Any computation may create a dummy symbol, or import a module that adds to that mapping.
    untracked=r".*\.(Dummy\._count|Basic\._constructor_postprocessor_mapping)",
    carried_calls=r".*init_printing",
)
