"""Replace the credentials of clients with references in pickles, and resolve those references.

A reference has a slow digest of the credential, and the name of the environment variable that has it, if
any. A process resolves it from its own memory, from the private file of its job, or from its environment.
"""

from __future__ import annotations

import json
import os
import pickle
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from lakeshore.base.credentials import SCHEMES, SHORTEST_SECRET, own_secrets
from lakeshore.cells.clients import kinds, search
from lakeshore.cells.clients.search import COOKIE, DISTINCT_LENGTH
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.settings import environment
from lakeshore.wire.parcel_records import UPDATES

HANDED_OVER: Final = "_CLIENT_CREDENTIAL_"
"""In a job's private file, the name of a credential is this prefix and its digest."""
KEY: Final = "a key"
"""The label of a credential that the loading process is expected to have, and that no value keeps."""


class Reference(NamedTuple):
    """What a pickle has in place of a credential. `label` is what a message calls it."""

    digest: str
    variable: str | None
    label: str

    def is_only_here(self) -> bool:
        """Return whether a client needs a credential that only the memory of this process has."""
        return self.variable is None and self.label != COOKIE and self.digest in memory.texts


@dataclass(slots=True)
class _Memory:
    """What this process knows about credentials.

    Attributes
    ----------
    texts : dict
        The credentials, by digest.
    received : dict
        The reference from which each text was resolved. One that could not be resolved has a marker.
    stored : set of str
        The credentials that the store has anyway, because they are in a job's code or variables.
    keys : set of str
        Those that were typed or recognized. A later parcel may have one without its name or its variable.
    code : list of str or None
        In a job, the texts of the cells that are stored with it.
    """

    texts: dict[str, str] = field(default_factory=dict)
    received: dict[str, Reference] = field(default_factory=dict)
    stored: set[str] = field(default_factory=set)
    keys: set[str] = field(default_factory=set)
    code: list[str] | None = None


memory: Final = _Memory()


class Hidden:
    """The credentials of some clients.

    Parameters
    ----------
    code : iterable of str, optional
        The cells that are stored together with the table's variables. A credential that one of these
        contains gains nothing from a reference, and could no longer be loaded on another machine.
    keys : mapping, optional
        Further credentials, each with its environment variable or None. See `KEY`.

    Attributes
    ----------
    references : dict
        The reference for each credential.
    used : dict
        Those that `replace` has put into each value's pickle, by the name of the value.
    """

    def __init__(
        self,
        clients: list[Any],
        table: Table,
        code: Iterable[str] | None,
        *,
        keys: Mapping[str, str | None] | None = None,
    ) -> None:
        found = search.credentials_in(each for each in clients if not kinds.has_own_pickle(each))
        variables: dict[str, str | None] = {value: name for name, value in os.environ.items()}
        variables |= search.private_environment()
        if table.shares_files and not table.is_for_save:
            for text, label in search.credentials_in(filter(kinds.has_own_pickle, clients)).items():
                if code is None or text in variables:
                    found[text] = label
        self._keys = keys or {}
        self._suffixes: dict[str, str] = {}  # by digest
        self._requires_keys = memory.code is None  # the results of a job are of use without them
        variables |= self._keys
        unknown = found.keys() - variables.keys() - memory.received.keys() - memory.stored
        self._stored = memory.stored & found.keys() - self._keys.keys()
        found |= dict.fromkeys(self._keys, KEY)
        if unknown and code is not None:
            texts = [*code, *search.texts_of_variables(table.namespace)]
            self._stored.update(each for each in unknown if any(each in text for text in texts))
        if memory.code is not None:  # later jobs lack this code. A kernel's save is not in the store
            memory.stored |= self._stored
        # A job may have put what it has received anywhere. A kernel only returns the markers.
        self.references = {
            text: each for text, each in memory.received.items() if memory.code or text == _marker(each)
        }
        self.used: dict[str, set[Reference]] = defaultdict(set)
        for text in found.keys() - self._stored - self.references.keys():
            digest = digest_of(text)
            memory.texts[digest] = text
            self.references[text] = Reference(digest, variables.get(text), found[text])
        self._stored &= memory.stored
        distinct = sorted(filter(self._is_distinct, self.references), key=len)
        short = self.references.keys() - distinct
        anywhere = [re.escape(each) for each in reversed(distinct)]
        after_scheme = "|".join(f"(?<=^{scheme} )" for scheme in SCHEMES)
        anywhere += [f"(?i:{after_scheme}){re.escape(each)}\\Z" for each in short]
        self._pattern = re.compile(f"({'|'.join(anywhere) or '(?!)'})")

    def _is_distinct(self, text: str) -> bool:
        is_key = text in memory.keys or (text in self._keys and search.is_key("password", text))
        return is_key or len(text) >= DISTINCT_LENGTH

    def __bool__(self) -> bool:
        return bool(self.references or self._stored)

    def replace(
        self, name: str, value: str | bytes, *, has_client: bool, is_variable: bool = False
    ) -> bytearray | None:
        """Return the persistent id of a text with a credential, which `resolve` loads, or None.

        A short credential only counts if the value with this `name` has a client. A text that
        `is_variable` by itself stays as it is, unless it has one of the `keys`.
        """
        # An update may be that of a client's headers. If it failed to load, all other updates would too.
        is_required = has_client and name != UPDATES
        has_client |= name == UPDATES
        text = search.as_text(value)
        is_whole = has_client and text in self.references
        pieces: list[Any] = ["", text, ""] if is_whole else self._pattern.split(text)
        stored = [each for each in self._stored if has_client and text.endswith(each)]
        if len(pieces) == 1 and not stored:
            return None
        has_key = any(key in text for key in self._keys)
        if is_variable and name.isidentifier() and not has_key:  # unlike the argument of a call
            return None
        is_required |= has_key and self._requires_keys
        pieces[1::2] = [self.references[each] for each in pieces[1::2]]
        self.used[name].update(pieces[1::2])
        if has_key and not has_client:
            self._suffixes |= {each.digest: environment.OF_VARIABLE for each in pieces[1::2]}
        # The pickler would search the strings of any other container again.
        return bytearray(json.dumps([pieces, stored, type(value) is bytes, is_required]).encode())

    def redacted(self, code: str, used: Collection[str]) -> str:
        """Return the text of a cell without credentials, apart from those in the strings that are `used`."""
        pieces = self._pattern.split(code)
        pieces[1::2] = [each if any(each in text for text in used) else "***" for each in pieces[1::2]]
        return "".join(pieces)

    def for_private_file(self) -> environment.Changes:
        """Return the entries with which a job on this machine resolves the references."""
        digests = (each.digest for each in self.references.values() if each.digest in memory.texts)
        return {HANDED_OVER + each + self._suffixes.get(each, ""): memory.texts[each] for each in digests}


def digest_of(text: str) -> str:
    """Return the digest by which a reference identifies a credential."""
    return environment.slow_digest(HANDED_OVER, text).hex()


def keys_for(table: Table, probes: Mapping[str, Any]) -> dict[str, str | None]:
    """Return the `keys` of `Hidden` for what a job stores, or what a notebook sends to a job beside it."""
    is_in_job = memory.code is not None
    if not (is_in_job or table.hands_over_keys):
        return {}
    if table.hands_over_keys:
        keys = search.keys_in(probes) | {
            text for text, each in memory.received.items() if each.label == KEY and text != _marker(each)
        }
        # Of a job's other keys, the notebook only has those that it has handed over.
        memory.keys |= keys.intersection(memory.texts.values()) if is_in_job else keys
    memory.keys.update(own_secrets())
    variables = {value: name for name, value in os.environ.items()} if memory.keys else {}
    return {text: variables.get(text) for text in memory.keys}


def noting_passwords(request: Callable[..., str]) -> Callable[..., str]:
    """Return a replacement for a kernel's ``_input_request``, which counts a hidden reply as a key."""

    def ask(*args: Any, **kwargs: Any) -> str:
        reply = request(*args, **kwargs)
        if kwargs.get("password") and len(reply.strip()) >= SHORTEST_SECRET:
            memory.keys.add(reply.strip())
        return reply

    return ask


def resolve(replacement: bytearray, *, needs_keys: bool = False) -> str | bytes:
    """Return the text that `Hidden.replace` has replaced. A job that resumes `needs_keys`."""
    pieces, stored, is_bytes, is_required = json.loads(replacement)
    memory.stored.update(stored)
    references = [Reference(*each) for each in pieces[1::2]]
    is_required |= needs_keys and any(each.label == KEY for each in references)
    pieces[1::2] = [_text_of(each, is_required=is_required) for each in references]
    text = "".join(pieces)
    return text.encode(errors="surrogateescape") if is_bytes else text


def _text_of(reference: Reference, *, is_required: bool) -> str:
    text = memory.texts.get(reference.digest) or os.environ.get(reference.variable or "")
    if not text:
        if is_required and reference.label != COOKIE:
            raise pickle.UnpicklingError(_lack_of(reference))
        # A response that quotes its request is still of use, and so is a client without one of its cookies.
        text = _marker(reference)
        if text not in memory.received:
            sys.stderr.write(f"lakeshore: {_lack_of(reference)}. It was replaced with `{text}`\n")
    memory.received[text] = reference
    return text


def _marker(reference: Reference) -> str:
    return f"credential-not-stored-{reference.digest[:8]}"


def _lack_of(reference: Reference) -> str:
    subject = "a part of the value" if reference.label == KEY else f"{reference.label} of a client"
    problem = f"{subject} is a credential, which is never stored"
    if reference.variable is None:
        return f"{problem}, and no environment variable or key file has it here"
    return f"{problem}, and the environment variable {reference.variable} is not set here"


def take_from_environment() -> None:
    """Move the entries of a job's private file into memory, so that no program inherits them."""
    for name in [name for name in os.environ if name.startswith(HANDED_OVER)]:
        digest = name.removeprefix(HANDED_OVER).removesuffix(environment.OF_VARIABLE)
        memory.texts[digest] = os.environ.pop(name)
    memory.keys.update(own_secrets())  # the job may remove their variables


def keep_for_next_attempt(job: str) -> None:
    """Add the credentials that a job has obtained itself to its private file, since a snapshot needs them."""
    of_environment = set(os.environ.values())
    own = {HANDED_OVER + key: text for key, text in memory.texts.items() if text not in of_environment}
    if own:
        environment.add_private(job, own)
