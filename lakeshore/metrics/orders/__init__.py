"""Rewrites a template in which the word before a number is not its name. See `lakeshore.metrics.lines`.

Both ``0.9 loss 0.2 acc`` and ``loss, acc: 0.9 0.2`` become ``loss=0.9; acc=0.2``. If it is unclear which
number has which name, the names are removed, since no curve is better than a wrong one. The numbers always
keep their order. Start reading in `rewrite`.
"""
