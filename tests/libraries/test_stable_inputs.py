"""Objects that differ between kernels only in addresses, timings or the order of sets start no new job."""

# ruff: noqa: E501 - the cases are cells as people write them

import importlib.util
import os
import subprocess
import sys

import pytest
from support.cells import RUN
from support.projects import project

pytestmark = pytest.mark.slow

SET_UP = """
import datetime, enum, os, pathlib, numpy as np
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV
from sklearn.pipeline import make_pipeline
words = 'one two three four five six seven'.split()
Label = enum.Enum('Label', words)
sets = [set(Label), set(np.array(words)), set(map(pathlib.Path, words)), {frozenset([w, 'a']) for w in words}, {(w, datetime.date(2000, 1, 1)) for w in words}]
rows = [[1], [2]]; by_address = {id(row): row for row in rows}
vectorizer = TfidfVectorizer(stop_words=['two']).fit(words)
search = GridSearchCV(make_pipeline(TfidfVectorizer(), LogisticRegression()), {'logisticregression__C': [1, C]}, cv=2).fit(words * 2, [0, 1] * 7)
"""
CELL = "token = os.urandom(8).hex(); used = len(sets), len(by_address), vectorizer.transform(words).nnz, search.predict(words)"


@pytest.mark.long
def test_only_an_edit_starts_a_new_job(tmp_path):
    pytest.importorskip("sklearn")
    with project(tmp_path) as start:
        tokens = [start().ok(f"C = {c}", SET_UP, RUN + CELL, "token") for c in (2, 2, 3)]
    assert tokens[0] == tokens[1] != tokens[2]


KERAS = """
import keras
from lakeshore.cells.pickling.input_digests import input_digest
for seed in (0, 0, 1):
    keras.utils.clear_session()
    keras.utils.set_random_seed(seed)
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1), keras.layers.Dropout(0.1)])
    model.compile("adam", "mse")
    print(input_digest(model, {}).hex())
"""


@pytest.mark.long
def test_a_model_of_keras_counts_by_its_weights():
    if not all(map(importlib.util.find_spec, ("keras", "jax"))):
        pytest.skip("needs Keras and JAX")
    environment = os.environ | {"KERAS_BACKEND": "jax"}
    digests = subprocess.check_output([sys.executable, "-c", KERAS], env=environment, text=True).split()
    assert digests[0] == digests[1] != digests[2]


PIPELINE = """
from transformers import FeatureExtractionPipeline, GPT2Config, GPT2Model
from lakeshore.cells.pickling.input_digests import input_digest
pipe = FeatureExtractionPipeline(GPT2Model(GPT2Config(vocab_size=9, n_embd=2, n_layer=1, n_head=1)), device="cpu")
for pipe.call_count, step in enumerate((0, 0, 1)):
    pipe.model.wte.weight.data += step
    print(input_digest(pipe, {}).hex())
"""


@pytest.mark.long
def test_a_pipeline_counts_by_its_model_and_not_by_its_calls():
    if importlib.util.find_spec("transformers") is None:
        pytest.skip("needs Transformers")
    digests = subprocess.check_output([sys.executable, "-c", PIPELINE], text=True).split()
    assert digests[0] == digests[1] != digests[2]
