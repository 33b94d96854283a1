"""The logging configuration that is sent with a job."""

import logging

from lakeshore.functions.logs import logging_setup


def test_a_formatter_may_be_any_object_with_a_format_method(monkeypatch):
    class Upper:
        def format(self, record):
            return record.getMessage().upper()

    handler = logging.StreamHandler()
    handler.setFormatter(Upper())
    monkeypatch.setattr(logging.root, "handlers", [handler])
    setup = logging_setup()
    assert (setup["root"], setup["format"], setup["date_format"]) == (True, None, None)
