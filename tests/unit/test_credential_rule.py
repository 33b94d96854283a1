"""One table of credentials and look-alikes, for the rule and for each sender that needs no kernel.

`tests/notebook/test_guessed_credentials.py` gives the same table to `submit` and `run`.
"""

import collections
import os

import pytest
from support.credential_cases import CERTAIN, CREDENTIALS, HARMLESS, POSSIBLE, SECRET

from lakeshore.base.credentials import is_certain_credential, is_possible_credential, redacted_lines
from lakeshore.cell_jobs.reuse.cell_identity import digests_of
from lakeshore.cell_jobs.sweeps import axes
from lakeshore.cells.clients import search
from lakeshore.cells.parameters import NOT_SMALL, parameters_of, small_value
from lakeshore.cells.set_up.record import has_credential
from lakeshore.cells.settings import of_notebook
from lakeshore.kernel.saving.secrets import Secrets


def names(cases, accepts=lambda value: True):
    return {case.name for case in cases if accepts(case.value)}


def is_text(value):
    return type(value) is str


def is_small(value):
    return small_value(value) is not NOT_SMALL


def is_no_parameter(name, value):
    return not parameters_of({"code": "", "firm": [name], "identity": {}}, {name: value})


SENDERS = {
    "the rule": (is_possible_credential, lambda value: True),
    "parameters": (is_no_parameter, is_small),
    "labels of a sweep": (lambda name, value: axes._label(name, value) is NOT_SMALL, is_small),
    "set-up of libraries": (lambda name, value: has_credential(name, [value]), is_text),
}
"""For each sender, whether it withholds a value, and which values it can send at all."""


@pytest.mark.parametrize("sender", SENDERS)
def test_a_guess_withholds_exactly_the_credentials(sender):
    withholds, accepts = SENDERS[sender]
    cases = [case for case in CREDENTIALS + HARMLESS if accepts(case.value)]
    assert {case.name for case in cases if withholds(case.name, case.value)} == names(CREDENTIALS, accepts)


def test_the_environment_also_withholds_words_under_doubtful_names():
    variables = {case.name: case.value for case in CREDENTIALS + HARMLESS if is_text(case.value)}
    _, private = of_notebook.split(variables | {"APP_KEY": "swordfish"})
    assert private.keys() == names(CREDENTIALS, is_text) | {"APP_KEY", "BATCH_KEY", "KEY", "TEXT_KEY"}


def test_only_unmistakable_credentials_are_certain():
    cases = CERTAIN + POSSIBLE + HARMLESS
    assert {case.name for case in cases if is_certain_credential(case.name, case.value)} == names(CERTAIN)


def test_a_kernel_saves_no_certain_credential_of_its_environment_and_every_look_alike(monkeypatch):
    found = set()
    for case in CERTAIN + HARMLESS:
        if is_text(case.value):
            with monkeypatch.context() as patch:
                patch.setattr(os, "environ", {})
                secrets = Secrets()
                patch.setattr("lakeshore.cells.settings.environment.current", lambda: {case.name: case.value})  # noqa: B023
                secrets.read_environment()
            if secrets.has_any:
                found.add(case.name)
    assert found == names(CERTAIN, is_text)


def test_no_look_alike_is_taken_for_a_key_of_a_client():
    texts = [case for case in CERTAIN + HARMLESS if is_text(case.value)]
    found = {case.name for case in texts if search._is_secret_part((case.name,), case.value)}
    assert found >= names(CERTAIN, is_text) - {"OPENAI_KEY"}
    assert not found & names(HARMLESS)


def test_identities_keep_the_digests_of_earlier_releases():
    variables = {"MAX_TOKENS": "512", "JUDGE": "gpt-4o-mini-2024-07-18", "SPLIT": "train", "EMPTY_KEY": ""}
    assert digests_of(variables).keys() == {"MAX_TOKENS", "JUDGE"}


def test_the_search_ends_and_runs_no_code_of_the_user():
    def fail(*_):
        raise AssertionError

    special = ("__getattribute__", "__iter__", "__len__", "__getitem__", "__eq__", "__str__", "items")
    hostile = {**dict.fromkeys(special, fail), "__hash__": object.__hash__, "token": property(fail)}
    meta = type("Meta", (type,), {"__getattribute__": fail, "__eq__": fail, "__hash__": fail})
    values = [meta("Odd", (base,), hostile)() for base in (object, dict, list, str, bytes, collections.deque)]
    values.append(values)
    for _ in range(5000):
        values = [values, values]
    assert not is_possible_credential("values", values)
    while len(values) == 2:
        values = values[0]
    assert not is_possible_credential("values", values)
    object.__setattr__(values[0], "password", SECRET)
    assert is_certain_credential("values", values)


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("a.yaml", "lr: 0.1\ndb:\n  password: my swordfish phrase\n  host: here"),
        ("a.yaml", "secrets:\n  db: swordfish\npasswords:\n- swordfish\nlr: 0.1"),
        ("a.yaml", "- name: DB_PASSWORD\n  value: swordfish\n- lr: 0.1"),
        ("a.yaml", "url: postgres://me:swordfish@host/db\nlr: 0.1"),
        ("a.json", '{"lr": 0.1,\n"a": 1, "api_key": "swordfish"}'),
        ("a.ini", "[auth]\nme = swordfish\n[train]\nlr = 0.1"),
        ("a.xml", "<password>swordfish</password>\n<lr>0.1</lr>"),
        ("a.sh", "export HF_TOKEN=swordfish\nlogin --password swordfish\ntrain --lr 0.1"),
        ("a.py", "PASSWORD = 'swordfish'  # not swordfish\nAPP_KEY = 'swordfish!9'\nlr = 0.1"),
        ("a.py", "for token in text:\n    loss = f(token) * 0.1\nA = '''\npassword: swordfish\n'''"),
    ],
)
def test_the_lines_of_a_file_lose_only_their_credentials(file, text):
    shown = "\n".join(redacted_lines(text.split("\n"), file, is_private=False))
    assert "swordfish" not in shown and "0.1" in shown
