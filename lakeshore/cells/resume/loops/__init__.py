"""Save a cell between the items of one statement, as it is saved between the iterations of a `for` loop.

The snapshot is an ordinary one before the statement, with more slots: the operands that the statement has
evaluated, and a `base.Loop` with its iterator and its finished items. When the statement runs again, it takes
these from their slots. No item runs twice, so items may have any side effect that a snapshot covers.

================  =====================================================================================
`expressions`     Rewrites an expression so that it keeps its operands and its loops in slots.
`running`         What that code calls.
`comprehensions`  The loop of a list, set or dict comprehension. `expressions` builds its code.
`consumers`       The loop of a function that reads an iterator, as in ``list(map(f, rows))``.
`applied`         The loop of a library's method, as in ``df.apply(f)``.
`base`            What all loops share, and what integrations provide.
================  =====================================================================================
"""
