"""Some imports draw random numbers, which must not shift the numbers of a job that has set a seed."""

import contextlib
import importlib.util
import subprocess
import sys

import pytest
from support.submitting import Submitter

from lakeshore.integrations import preloadable

DRAWS = """
import importlib, random, sys, numpy
def numbers(library):
    random.seed(0)
    numpy.random.seed(0)
    importlib.import_module(library)
    return random.random(), numpy.random.random()
print(numbers(sys.argv[1]) != numbers(sys.argv[1]))
"""
EXPERIMENT = """
import numpy
def prepare():
    numpy.random.seed(0)
def sample():
    import jax
    return numpy.random.random()
def in_two_functions():
    prepare()
    return sample()
def in_one_function():
    numpy.random.seed(0)
    import jax
    return numpy.random.random()
"""
CASES = {
    "two functions": ({}, EXPERIMENT, "in_two_functions()"),
    "one function": ({}, EXPERIMENT, "in_one_function()"),
    "a package": ({"lab/trial.py": EXPERIMENT}, "from lab import trial", "trial.in_two_functions()"),
}


def require(library):
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"needs {library}")


@pytest.mark.variants("two functions")
@pytest.mark.parametrize("case", CASES)
def test_the_first_job_of_a_new_process_gets_the_numbers_of_a_plain_cell(tmp_path, case):
    require("jax")
    files, cell, call = CASES[case]
    with contextlib.closing(Submitter(tmp_path, "process", LAKESHORE_PRELOAD="0")) as nb:
        nb.enter(files, "import jax", cell)
        assert nb.call(call) == nb.kernel.value(call)


@pytest.mark.long
@pytest.mark.parametrize("library", [*preloadable.large_modules(), "lightning"])
def test_each_import_that_draws_is_known(library):
    require("numpy")
    require(library)
    has_drawn = subprocess.check_output([sys.executable, "-c", DRAWS, library], text=True).strip() == "True"
    assert preloadable.draws_numbers(library) or not has_drawn
