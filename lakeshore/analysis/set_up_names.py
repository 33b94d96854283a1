"""Tells from its name whether a call or an assignment sets a library up, in a cell or in a module."""

from __future__ import annotations

import re
from typing import Final

from lakeshore.base.integrations.registry import facts_of, package_of

_IGNORED: Final = re.compile(
    # They belong to one process.
    r"(IPython|ipykernel|ipywidgets|google\.colab|lakeshore|atexit|signal|faulthandler|colorama|gc)\b"
    r"|sys\.(std|modules|meta_path|settrace|setprofile|\w+hook)"
    # They travel with the environment, or with the other settings.
    r"|sys\.(path|setrecursionlimit)|os\.environ"
)
_IGNORED_CALLS: Final = re.compile(
    r"(builtins|functools|os|posix|asyncio|nest_asyncio|random|warnings|dotenv|psutil)\."
    r"|logging\.(basicConfig|getLogger|root|config)|.*\.set_verbosity"
)
"""Functions whose effects travel with the other settings, or are no set-up."""
_SETTER: Final = re.compile(
    r"(set|enable|disable|(un)?register|config|use(_|$)|init(?!ial_)|(un)?patch|activate|add_|reset|update$)"
    r"|(?!get).*([sS]eed(?<!initial_seed)|_limits?$)"
)
"""Names that announce a set-up. Only these are recognized in compiled code, whose state cannot be seen."""
_ACTION: Final = re.compile(r"(^|_)(download|log|login|save|write|dump|show|plot|print|finish|close)(_|$)")
"""Names of calls that are made for what they do outside the process, whatever they also remember."""


def is_untracked(full_name: str) -> bool:
    """Return whether a part of a library belongs to one process, or another mechanism carries it."""
    return bool(_IGNORED.match(full_name) or re.match(facts_of(package_of(full_name)).untracked, full_name))


def is_setter(name: str) -> bool:
    """Return whether the name of a function announces that it sets something up."""
    return bool(_SETTER.match(name))


def may_set_up(full_name: str, name: str) -> bool:
    """Return whether a call needs a closer look. `name` is its last attribute."""
    carried = facts_of(package_of(full_name)).carried_calls
    if _IGNORED_CALLS.match(full_name) or re.match(carried, full_name):
        return False
    return is_setter(name) or not _ACTION.search(name)
