"""What a body prints goes to its job's log; what other code prints does not."""

import io
import logging
import subprocess
import sys

import pytest

from lakeshore.worker import patches


def test_prints_of_a_body_go_only_to_the_log(work, streams):
    out, err = streams()

    def job():
        print("out")
        print("err", file=sys.stderr)

    log = work(job)
    assert {(item["stream"], item["text"]) for item in log} == {("stdout", "out\n"), ("stderr", "err\n")}
    assert [out.getvalue(), err.getvalue()] == ["", ""]


def test_prints_of_a_body_s_threads_go_to_the_log(work, streams):
    out, err = streams()

    def job():
        from concurrent.futures import ThreadPoolExecutor
        from threading import Thread

        thread = Thread(target=print, args=("from a thread",))
        thread.start()
        thread.join()
        with ThreadPoolExecutor() as pool:
            pool.submit(print, "from a pool").result()

    text = "".join(item["text"] for item in work(job))
    assert "from a thread\n" in text
    assert "from a pool\n" in text
    assert out.getvalue() == ""


def test_prints_of_other_code_are_left_alone(work, streams):
    out, err = streams()
    with patches.Installed():
        print("before")
        log = work(lambda: print("job"))
        print("after")
    assert [item["text"] for item in log] == ["job\n"]
    assert out.getvalue() == "before\nafter\n"


def test_stdout_and_stderr_are_restored(work, streams):
    out, err = streams()
    work(lambda: None)
    assert sys.stdout is out
    assert sys.stderr is err


def test_a_logging_handler_writes_to_the_log(work, streams):
    out, err = streams()
    handler = logging.StreamHandler(sys.stderr)
    logging.getLogger().addHandler(handler)
    try:

        def job():
            import logging

            logging.getLogger("mine").warning("careful")

        log = work(job)
        assert {"stream": "stderr", "text": "careful\n"} in log
        assert "careful" not in err.getvalue()
        assert handler.stream is err
    finally:
        logging.getLogger().removeHandler(handler)


def test_a_body_can_use_stdout_as_a_stream(work, streams):
    out, err = streams()

    def job():
        sys.stdout.buffer.write("é\n".encode())
        sys.stdout.writelines(["a", "b\n"])
        sys.stdout.flush()
        assert not sys.stdout.isatty()
        assert sys.stdout.writable()
        sys.stdout.close()
        print("still", end="")

    assert "".join(item["text"] for item in work(job)) == "é\nab\nstill"
    assert not out.closed


def test_a_stdout_set_by_the_program_is_captured_too(q, work, streams):
    out, err = streams()
    with patches.Installed():
        sys.stdout = cell = io.StringIO()
        assert [item["text"] for item in work(lambda: print("job"))] == ["job\n"]
        print("cell")
        assert cell.getvalue() == "cell\n"
        sys.stdout = sys.stdout.original


def test_log_false_writes_no_log(work, streams):
    out, err = streams()
    assert work(lambda: print("hush"), log=False) == []


@pytest.mark.slow
def test_capturing_loads_no_ipython():
    code = (
        "import sys; from lakeshore import Dispatch, SyncQueue, run_worker, thunk\n"
        "q = SyncQueue('q', dispatch=Dispatch(':memory:')); q.submit(thunk(print, 'x'))\n"
        "run_worker(q, once=True); assert 'IPython' not in sys.modules, 'loaded'"
    )
    subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, timeout=60)


def test_a_body_may_redirect_its_own_output(work, streams):
    out, _ = streams()

    def job():
        import contextlib
        import io

        with contextlib.redirect_stdout(io.StringIO()) as mine:
            print("kept")
        print("told")
        assert mine.getvalue() == "kept\n"

    assert [item["text"] for item in work(job)] == ["told\n"]
    assert out.getvalue() == ""
