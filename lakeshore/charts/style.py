"""The stylesheet of plots. A page sets the colours ``--lk-fg`` and ``--lk-bg``."""

from __future__ import annotations

from typing import Final

from lakeshore.charts.picture import BOTTOM, HEIGHT, LEFTS, RIGHT, TOP

_RULES: Final = """
.lk-plots{display:grid;grid-template-columns:repeat(auto-fit,minmax(min(100%,270px),1fr));gap:2px 16px;
margin:6px 0 0}
.lk-plot{display:flex;flex-flow:column;justify-content:space-between;min-width:0;max-width:640px;
font-size:12px}
.lk-legend{display:flex;flex-wrap:wrap;gap:0 14px;overflow-wrap:anywhere}
.lk-legend b{font-weight:600}
.lk-plot .lk-legend img{vertical-align:middle;margin:0}
.lk-area{position:relative}
.lk-hover{position:absolute;display:flex}
.lk-hover i{flex:2;font-style:normal}
.lk-hover i:first-child,.lk-hover i:last-child{flex:1}
.lk-hover i:hover{background:linear-gradient(#888,#888) var(--lk-at,50%)/1px 100% no-repeat}
.lk-hover i:first-child{--lk-at:0}
.lk-hover i:last-child{--lk-at:100%}
.lk-hover i:hover::after{content:attr(data-values);position:absolute;z-index:2;top:0;right:0;
white-space:pre-wrap;max-width:100%;pointer-events:none;padding:3px 8px;line-height:1.45;
border:1px solid #8888;border-radius:4px;color:var(--lk-fg,CanvasText);background:var(--lk-bg,Canvas)}
.lk-hover .lk-half~i:hover::after{right:auto;left:0}
"""

STYLE: Final = (
    _RULES.replace("\n", "")
    + f".lk-plot .lk-area img{{display:block;width:100%;height:{HEIGHT}px;margin:0}}"
    + "".join(f".lk-left-{left}{{inset:{TOP}% {RIGHT}% {BOTTOM}% {left}%}}" for left in LEFTS)
)
"""The whole stylesheet on one line."""
