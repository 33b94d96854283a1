"""`%lakeshore load` does not choose a job by its last fold."""

from argparse import Namespace

import pytest
from IPython.core.error import UsageError

from lakeshore import Dispatch, SyncQueue, thunk
from lakeshore.cell_jobs.sweeps.loading import best_job


def curves(losses):
    for loss in losses:
        for epoch in range(1, 5):
            print(f"epoch {epoch} val_loss={loss / epoch}")


def scores(losses):
    for fold, loss in enumerate(losses):
        print(f"fold {fold} val_loss={loss:.3f}")
    print(f"mean val_loss={sum(losses) / len(losses):.3f}")


def winner(function, *folds, metric=None):
    with Dispatch(":memory:") as plane:
        q = SyncQueue("q", dispatch=plane)
        ids = q.submit_many([thunk(function, each) for each in folds])
        with q.worker():
            list(map(q.result, ids))
        return ids.index(best_job(plane, ids, Namespace(ref="sweep", rank=None, metric=metric))[0])


@pytest.mark.parametrize("function", [curves, scores])
def test_a_job_that_wins_only_the_last_fold_is_not_loaded(function):
    with pytest.raises(UsageError, match=r"several runs.*--metric"):
        winner(function, [1, 1, 2], [9, 9, 1])


def test_a_clear_winner_or_a_chosen_metric_decides():
    assert winner(curves, [9, 9, 2], [1, 1, 1]) == 1
    assert winner(curves, [1], [2]) == 0
    assert winner(scores, [1, 1, 2], [9, 9, 1], metric="mean_val_loss") == 0
