"""A library's method that makes many calls keeps the finished ones when its job is killed."""

import importlib.util

import pytest
from support.long_cells import long_cells

FRAME = """
import numpy as np, pandas as pd
from tqdm import tqdm
tqdm.pandas()
df = pd.DataFrame({'a': range(10), 'text': list('abcdefghij')})
def extend(row, by):
    row['b'] = work(row.a) * by
    return row
"""
ROWS = """
from datasets import Dataset, DatasetDict, load_from_disk
rows = Dataset.from_dict({'a': list(range(10)), 'text': list('abcdefghij')})
def extend(row, index, by):
    row['b'] = work(row['a']) * by + index
    del row['text']
    return row
"""
MODELS = """
import numpy as np
from sklearn.datasets import make_regression
from sklearn.ensemble import RandomForestRegressor
from sklearn.experimental import enable_halving_search_cv
from sklearn.linear_model import Ridge
from sklearn.model_selection import *
X, y = make_regression(60, 3, random_state=0)
np.random.seed(0)
alphas = {'alpha': [1, 2, 3, 4, 5]}
def score(model, X, y):
    return work(model.score(X, y))
def scores(search):
    return search.best_params_, search.cv_results_['mean_test_score'].tolist(), search.predict(X[:2])
"""
STUDY = """
import optuna
seen = []
def objective(trial):
    x = work(trial.suggest_float('x', -5, 5))
    trial.set_user_attr('sign', x > 0)
    trial.report(x, 0)
    if trial.number == 3:
        raise ValueError
    if trial.should_prune():
        raise optuna.TrialPruned
    return x ** 2
def create(**options):
    return optuna.create_study(sampler=optuna.samplers.TPESampler(seed=0), **options)
"""
OPTIMIZE = (
    "study.optimize(objective, 20, 600, catch=ValueError, callbacks=[lambda _, t: seen.append(t.number)])"
)
TRIALS = "seen, [(t.number, t.state, t.params, t.value, t.user_attrs) for t in study.trials]"
IN_DATABASE = "study = create(storage='sqlite:///study.db', study_name='s')\n"


@pytest.fixture(scope="module")
def long(tmp_path_factory):
    if not all(map(importlib.util.find_spec, ("datasets", "sklearn"))):
        pytest.skip("needs Datasets and scikit-learn")
    with long_cells(tmp_path_factory.mktemp("calls")) as compare:
        yield compare


@pytest.fixture(scope="module")
def studies(tmp_path_factory):
    """A kernel for Optuna alone. After each crash, a job imports all libraries that its kernel has."""
    if importlib.util.find_spec("optuna") is None:
        pytest.skip("needs Optuna")
    with long_cells(tmp_path_factory.mktemp("studies")) as compare:
        yield compare


def test_pandas(long):
    long.keeps_all(
        FRAME,
        "df.apply(lambda row: work(row.a) * 2, axis=1).tolist()",
        "df.apply(extend, axis=1, by=3).to_dict()",
        "df.a.progress_apply(work).tolist()",
        "df.text.progress_map(work).tolist()",
        "df[['a']].map(work).to_dict()",
        "df.groupby('text').apply(lambda group: work(group.a.sum()) * group.name).to_dict()",
    )


@pytest.mark.long
def test_pandas_still_recognizes_what_it_is_given(long):
    cell = (
        "result = (df.apply(np.sum), df.apply('max'), df.a.apply(np.sqrt), df.a.apply([abs, work]), "
        "df.a.map({1: 2}), df.a.map(df.text), df.a.apply(pd.Series), df.groupby('text').apply(len), "
        "df[:0].apply(func=work, axis=1), df[['a']].apply(work, raw=True), df.a.agg(lambda x: x.sum()))"
    )
    long(FRAME, cell, crash=False)


@pytest.mark.long
def test_datasets(long):
    long.keeps_all(
        ROWS + "rows.save_to_disk('rows')\nstored = load_from_disk('rows')",
        "rows.map(extend, with_indices=True, fn_kwargs={'by': 2})[:]",
        "rows.map(lambda batch: batch | {'b': work(batch['a'])}, batched=True, batch_size=1)[:]",
        "DatasetDict(train=rows).filter(lambda row: work(row['a']) % 2)['train'][:]",
        "rows.map(dict)._fingerprint, stored.map(lambda a: {'b': work(a)}, input_columns='a')[:]",
        "rows.with_format('numpy').map(lambda row: {'b': work(row['a'])})[:]",  # it follows a cached one
    )


@pytest.mark.long
def test_datasets_in_processes(long):
    long(ROWS, "result = rows.filter(lambda row: work(row['a']) % 2, num_proc=2)[:], work(0)", crash=[-1])


@pytest.mark.long
def test_searches_and_cross_validation(long):
    forest = "RandomForestRegressor(2), {'max_depth': range(1, 30)}"
    long.keeps_all(
        MODELS,
        "scores(GridSearchCV(Ridge(), alphas, cv=2, scoring=score).fit(X, y))",
        f"scores(RandomizedSearchCV({forest}, n_iter=5, cv=2, scoring=score).fit(X, y))",
        "scores(HalvingGridSearchCV(Ridge(), alphas, factor=9, cv=2, scoring=score).fit(X, y))",
        "cross_val_score(Ridge(), X, y, cv=10, scoring=score, n_jobs=2).tolist()",
    )


def test_a_seeded_study_has_the_same_trials(studies):
    studies(STUDY + "study = create()", OPTIMIZE, check=TRIALS)


@pytest.mark.long
def test_a_database_gets_no_extra_trials(studies):
    cell = IN_DATABASE + "study.enqueue_trial({'x': 1})\n" + OPTIMIZE
    studies(STUDY, cell, check=TRIALS, crash=[1, 16])


@pytest.mark.long
def test_a_storage_that_cannot_delete_runs_its_interrupted_trial_again(studies):
    start = STUDY + "from optuna.storages.journal import *"
    cell = "study = create(storage=JournalStorage(JournalFileBackend('trials.log')))\n" + OPTIMIZE
    studies(start, cell, check="[trial.state.is_finished() for trial in study.trials]")


@pytest.mark.long
@pytest.mark.parametrize("create", ["study = create()\n", IN_DATABASE], ids=["memory", "database"])
def test_trials_in_threads(studies, create):
    cell = create + "study.optimize(objective, 20, n_jobs=2, catch=ValueError)"
    # The other thread may have been creating a trial. That one stays empty, since it could be anybody's.
    studies(STUDY, cell, check="[trial.state.is_finished() for trial in study.trials if trial.params]")
