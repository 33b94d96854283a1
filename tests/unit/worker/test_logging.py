"""A job logs as the process that submitted it."""

import logging

import pytest

from lakeshore import thunk
from lakeshore.functions.logs import logging_setup


@pytest.fixture
def logging_of_a_notebook(monkeypatch):
    """Set up `logging` as a notebook does; pytest's own handlers are no stream handlers."""
    monkeypatch.setattr(logging.root, "handlers", [])
    level = logging.root.level
    logging.basicConfig(level=logging.WARNING, format="%(levelname)s / %(message)s")
    logging.getLogger("ls_mine").setLevel(logging.DEBUG)
    yield
    logging.getLogger("ls_mine").setLevel(logging.NOTSET)
    logging.root.setLevel(level)


def work():
    logging.getLogger("ls_mine").debug("mine")
    logging.getLogger("ls_other").info("too low")
    logging.getLogger("ls_other").warning("other")


@pytest.mark.slow
def test_format_and_levels_hold_in_a_process_of_the_worker(logging_of_a_notebook, q, drain):
    job = q.submit(thunk(work))
    drain(isolation="process")
    text = "".join(entry["text"] for entry in q.logs(job))
    assert text == "DEBUG / mine\nWARNING / other\n"


def test_nothing_travels_where_logging_is_not_set_up(monkeypatch):
    monkeypatch.setattr(logging.root, "handlers", [])
    assert logging_setup() is None


@pytest.mark.slow
def test_a_logger_with_a_handler_of_its_own_keeps_it(monkeypatch, q, drain):
    """Notebooks set up one logger, and keep what it logs from the root."""
    monkeypatch.setattr(logging.root, "handlers", [])
    logger, handler = logging.getLogger("ls_own"), logging.StreamHandler()
    handler.setFormatter(logging.Formatter("own / %(message)s"))
    monkeypatch.setattr(logger, "handlers", [handler])
    monkeypatch.setattr(logger, "propagate", False)
    monkeypatch.setattr(logger, "level", logging.INFO)

    def job():
        logging.getLogger("ls_own").info("info")
        logging.getLogger("ls_none").warning("plain")

    jobs = q.submit_many([thunk(job), thunk(job)])
    drain(isolation="process")
    for job in jobs:
        assert "".join(entry["text"] for entry in q.logs(job)) == "own / info\nplain\n"
