"""Which pairs of a plain cell and a job disagree about hashes. The cells of jobs run in the kernel here."""

import ast
import sys

import pytest
from IPython.core.error import UsageError

from lakeshore.cell_jobs.client import hashes
from lakeshore.cell_jobs.client.session import session_of

SET_UP = """
words = "the cat sat on a mat".split()
chars = set("abcdefgh")
frozen = frozenset(words)
groups = {"a": set(words)}
numbers = [3, 1, 2]
def index(items):
    return {item: n for n, item in enumerate(items)}
def clean(text, stop):
    return [word for word in text if word not in stop]
class Tokenizer:
    def __init__(self, text):
        self.known = set(text)
        self.vocab = list(set(text))
    def items(self):
        return list(self.known)
    def encode(self, word):
        return self.vocab.index(word)
"""


@pytest.fixture
def check(nb, monkeypatch):
    monkeypatch.setattr(hashes, "kernel_seed", lambda: None)
    nb(SET_UP)
    return lambda cell: session_of(nb.shell).hashes.check_job(ast.parse(cell), [])


@pytest.mark.parametrize(
    ("plain", "job"),
    [
        ("stoi = {c: i for i, c in enumerate(chars)}", "itos = list(chars)"),
        ("a = list(chars)", "print(index(chars)[a[0]] + 1, len(index(chars)))"),
        ("a = [*frozen]", "b = ' '.join(frozen)"),
        ("a = list(groups['a'])", "b = {key: tuple(group) for key, group in groups.items()}"),
        ("a = list(set(words))", "unique = set(words)\nb = [word for word in unique]"),
        ("a = index(chars)", "def invert(s):\n    return list(s)\nb = invert(chars)"),
        ("tok = Tokenizer(words)", "b = tok.items()"),
        ("a = list(chars - {'a'})", "b = list(chars - {'a'})"),
        ("n = 8\na = [abs(hash(w)) % n for w in words]", "b = hash('dog') % 8"),
        ("def key(w):\n    return hash(w)\na = key('cat')", "b = key('cat')"),
        ("a = [hash(w) for w in words]", "b = [hash(word) for word in words]"),
        ("a = {hash(w): w for w in words}", "b = a[hash('cat')]"),
        ("a = set()\nfor w in words:\n    a.add(hash(w))", "b = hash('cat') in a"),
        ("a = hash('cat')\nc = [a]\ndef has(w):\n    return hash(w) in c", "b = has('cat')"),
    ],
)
def test_a_job_that_would_disagree_is_refused(nb, check, plain, job):
    nb(plain)
    with pytest.raises(UsageError, match="a plain cell also"):
        check(job)


@pytest.mark.parametrize(
    ("plain", "job"),
    [
        ("a = list(chars)", "b = 'a' in chars, len(chars), sorted(chars), clean(words, chars)"),
        ("a = list(chars)", "b = sorted(list(chars)), sum(ord(c) for c in chars), {c * 2 for c in chars}"),
        ("a = list(chars)", "b = list(chars)\nb.sort()"),
        ("a = list(chars)", "b = list(frozen)"),
        ("a = sorted(chars)", "b = list(chars)"),
        ("hash('a')", "b = len({hash(word) for word in ['cat', 'dog', 'cat']})"),
        ("a = hash('a')", "b = a, hash('x') == hash('y')"),
        ("print(f'{len(chars)}: {list(chars)}')", "b = list(chars)"),
        ("for c in chars:\n    print(c)", "b = list(chars)"),
        ("a = list(chars)", "for c in chars:\n    counts[c] += 1"),
        ("a = list(chars)\na = sorted(a)", "b = list(chars)"),
        ("a = set(list(chars) + ['x'])", "b = list(chars)"),
        ("def f(s):\n    return list(set(s.split()))\na = f(words[0])", "b = f(words[1])"),
        ("print(list(chars)[:3])", "b = list(chars)"),
        ("a = list(set(numbers)), hash(3)", "b = list(set(numbers)), hash(3)"),
        ("tok = Tokenizer(words)", "b = tok.encode('cat')"),
        ("vocab = list(set(words))", "vocab = list(set(words))"),
    ],
)
def test_other_jobs_get_no_warning(nb, check, plain, job):
    nb(plain)
    assert check(job) == []


@pytest.mark.parametrize("job", ["for c in chars:\n    b.append(c)", "b = Vectorizer(stop=list(chars))"])
def test_an_order_that_may_not_matter_gets_a_warning(nb, check, job):
    nb("a = list(chars)")
    (warning,) = check(job)
    assert "`chars`" in warning


@pytest.mark.parametrize(
    ("plain", "job"),
    [
        ("hash('cat')", "b = [hash(word) % 8 for word in words]"),
        ("names = ['x']\ntag = hash(names[0]) % 1000", "b = [hash(name) % 8 for name in names]"),
        ("for w in 'xy':\n    a = hash(w)", "b = set()\nfor w in words:\n    b.add(hash(w))"),
    ],
)
def test_unrelated_calls_of_hash_get_only_a_warning(nb, check, plain, job):
    nb(plain)
    (warning,) = check(job)
    assert "`hash`" in warning


def test_a_corrected_cell_no_longer_counts(nb, check):
    nb("a = list(chars)")
    nb("a = sorted(chars)")
    assert check("b = list(chars)") == []


def test_a_plain_cell_is_warned_of_an_order_that_a_job_has_used(nb, check):
    assert check("made = load()\norder = list(made)") == []
    nb.names["made"] = {"x", "y"}
    assert nb.run("len(made), sorted(made)").err == ""
    assert "`made`" in nb.run("again = list(made)").err


def test_a_fixed_seed_leaves_only_sets_whose_pickle_has_another_order(nb, check, monkeypatch):
    monkeypatch.setattr(hashes, "kernel_seed", lambda: "7")
    nb("shrunk = {1, 2, 3, 4, 7, 8}\nfor n in range(5):\n    shrunk.discard(n)")
    nb("a = list(set(words)), hash('cat'), list(shrunk)")
    assert check("b = list(set(words)), hash('cat')") == []
    with pytest.raises(UsageError, match="`shrunk`"):
        check("c = list(shrunk)")


@pytest.mark.skipif(not sys.flags.hash_randomization, reason="the tests run with PYTHONHASHSEED=0")
def test_a_seed_that_the_notebook_has_set_is_not_the_kernels(monkeypatch):
    monkeypatch.setattr(hashes, "_SEED_AT_IMPORT", "424242")
    assert hashes.kernel_seed.__wrapped__() is None
