"""Where a panel puts a job's displays, images and tokens."""

import base64
import io
import random

import pytest
from PIL import Image

from lakeshore import Dispatch, SyncQueue, wire
from lakeshore.cells.consent import give_consent
from lakeshore.notebook.panels import job_displays
from lakeshore.notebook.panels.job_feeds import GroupFeed, JobFeed
from lakeshore.notebook.render.values import display_figure


class Job:
    """A running job whose journals the test writes, and its feed."""

    def __init__(self, plane):
        self.plane = plane
        self.id = SyncQueue("gpu", dispatch=plane).submit({"x": 1})
        plane.claim("gpu", "w")
        self.feed = JobFeed(plane, self.id)
        self.feed.displays.use_outputs()
        self.panel = self.feed.panel

    def write(self, suffix, values):
        frames = [frame for value in values for frame in wire.value_frames(value)]
        self.plane.journal_extend(self.id + suffix, frames)
        while self.feed.poll() and self.feed.backlog:
            pass
        self.feed.displays.refresh(has_ended=False, at_once=True)

    def yields(self, *values):
        self.write("", values)

    def displays(self, *bundles):
        self.write(".log", [{"display": bundle} for bundle in bundles])

    @property
    def below(self):
        return [
            output.data.get("text/html") or output.data["text/plain"] for output in self.feed.displays.outputs
        ]

    def slide_to(self, series, position):
        self.feed.arrange(f"image {self.panel.series[series].key} {position}")
        return self.feed.parts()["series"]()[series][3]


@pytest.fixture
def job(home):
    with Dispatch(":memory:") as plane:
        yield Job(plane)


def polled(feed):
    feed.poll()
    return feed


def picture(n):
    return Image.new("L", (n + 1, 2))


def image(n):
    picture(n).save(file := io.BytesIO(), "png")
    return {"image/png": base64.b64encode(file.getvalue()).decode(), "text/plain": f"image {n}"}


def html(text):
    return {"text/html": str(text)}


def test_a_few_images_stay_in_the_panel_and_more_get_a_slider(job):
    job.displays(*map(image, range(3)))
    assert (len(job.panel.displays), job.panel.series, job.below) == (3, [], [])
    job.displays(image(3))
    assert (job.panel.displays, job.panel.displays_before, job.panel.series[0].n) == ([], 0, 4)


def test_images_keep_their_places_in_a_report_but_a_series_does_not(job):
    job.displays(html("one"), image(0), html("two"), image(1), image(2))
    assert (job.below, job.panel.series) == (["one", "image 0", "two", "image 1", "image 2"], [])
    job.displays(image(3), image(4), html("end"))
    assert (job.below, job.panel.series[0].n) == (["one", "image 0", "two", "end"], 5)


@pytest.mark.parametrize("source", ["displayed", "yielded"])
def test_the_slider_reaches_every_image_although_few_are_kept(job, source):
    if source == "displayed":
        job.displays(*map(image, range(200)))
    else:
        job.yields(*({"epoch": n, "sample": picture(n)} for n in range(200)))
    assert len(job.panel.series[0].sample) <= job_displays.SAMPLE_IMAGES + 1
    for n in range(200):
        shown = job.slide_to(0, n)
        assert f'width="{n + 1}"' in shown and f"{n + 1} of 200" in shown
    assert ("sample · epoch 199" in shown) == (source == "yielded")
    assert job.feed.stays


def test_a_chosen_image_stays_until_the_slider_returns_to_the_end(job):
    job.yields(*map(picture, range(5)))
    job.slide_to(0, 1)
    job.yields(picture(5))
    assert job.panel.series[0].current.position == 1
    job.slide_to(0, 5)
    job.yields(picture(6))
    assert job.panel.series[0].current.position == 6


def test_the_saved_images_are_limited_in_size(job, monkeypatch):
    monkeypatch.setattr(job_displays, "SAMPLE_BYTES", 4000)
    job.yields(*({"a": picture(n), "b": picture(n)} for n in range(50)))
    job.feed.end("ended")
    assert 4 <= job.feed.record().count("base64,iVBOR") <= 4000 // 150 + 2
    assert job.feed.record().count(f"<code>%lakeshore stream {job.id[-8:]}</code>") == 2


def test_clearing_the_output_keeps_the_yielded_images(job):
    job.yields(picture(1))
    job.displays(html("old"), *map(image, range(4)))
    job.write(".log", [{"stream": "stdout", "text": "", "clear": True}])
    assert (job.below, [series.n for series in job.panel.series]) == ([], [1])


def test_a_cell_gets_the_first_and_the_last_of_many_displays(job):
    job.displays(*map(html, range(100)))
    gap = f"earlier displays omitted here: %lakeshore logs {job.id[-8:]}"
    assert job.below == [*map(str, range(36)), f"63 {gap}", "99"]
    job.feed.displays.refresh(has_ended=True)
    assert job.below == [*map(str, range(36)), f"56 {gap}", *map(str, range(92, 100))]


@pytest.mark.parametrize("seed", range(8))
def test_every_display_is_shown_or_counted(job, monkeypatch, seed):
    monkeypatch.setattr(job_displays, "OUTPUT_BYTES", 6000)
    rng = random.Random(seed)
    job.displays(html("first"))
    n_texts, n_images = 1, 0
    for _ in range(30):
        n = rng.randrange(1, 7)
        if rng.random() < 0.3:
            job.displays(*map(image, range(n)))
            n_images += n
        else:
            texts = [f"text {n_texts + k} " + "x" * rng.choice([0, 10, 2000]) for k in range(n)]
            job.displays(*map(html, texts))
            n_texts += n
            assert job.below[-1] == texts[-1]
        n_placed = sum(text.startswith("image") for text in job.below)
        assert (job.panel.series[0].n if job.panel.series else n_placed) == n_images
        n_omitted = sum(int(text.split()[0]) for text in job.below if "omitted" in text)
        n_shown = sum(text.startswith(("text", "first")) for text in job.below)
        assert n_texts <= n_shown + n_omitted <= n_texts + n_images
        assert len(job.below) <= 45


def test_a_store_that_others_can_write_to_needs_consent(home, tmp_path):
    path = tmp_path / "shared.sqlite"
    Dispatch(path).close()
    path.chmod(0o666)
    with Dispatch(path) as plane:
        job = Job(plane)
        job.displays(html("<script>run()</script><b>bold</b>"))
        assert job.below == [] and "run()" not in job.feed.record()
        assert "removed: scripts" in job.feed.text() and "--allow-pickled" in job.feed.text()
        give_consent(plane)
        job.displays(html("more"))
        assert len(job.below) == 2 and not job.panel.displays


@pytest.mark.parametrize(
    ("bundle", "removed"),
    [
        (html('<audio src="data:audio/wav;base64,AA==">no audio</audio>'), "audio"),
        (html('<style>td{color:red}</style><a href="x">link</a>'), "styles, links"),
        ({"application/vnd.vegalite.v5+json": {}, "text/plain": "chart"}, "application/vnd.vegalite.v5+json"),
        ({"text/latex": "$x$", "text/plain": "$x$"}, "the typesetting"),
        ({"application/x-<b>": 1}, "application/x-&lt;b&gt;"),
        (html('<style scoped></style><table class="dataframe"></table>'), None),
    ],
)
def test_a_sanitized_display_says_what_it_lacks(bundle, removed):
    figure = display_figure(bundle)
    assert figure.is_incomplete == (removed is not None) == (f"removed: {removed}<" in figure.html)


@pytest.mark.parametrize(
    ("values", "texts"),
    [
        (["Lakes ", "are ", "deep. "], ["Lakes are deep. "]),
        (["Lakes", " are", " de", "ep", ".", {"n": 5}], ["Lakes are deep.", "n=5"]),
        (list("lakes are deep"), ["lakes are deep"]),
        (["湖", "很深", "。"], ["湖很深。"]),
        (["epoch 1 done", "epoch 2 done"], ["epoch 1 done", "epoch 2 done"]),
        (["  1 loss 0.5", "  2 loss 0.4"], ["  1 loss 0.5", "  2 loss 0.4"]),
        (["a.txt", "b.txt"], ["a.txt", "b.txt"]),
    ],
)
def test_only_strings_that_carry_their_spaces_are_joined(job, values, texts):
    for value in values:
        job.yields(value)
    assert [shown.text for shown in job.panel.tail] == texts


def test_a_long_text_shows_its_end(job):
    job.yields(*(f"<word{n}> " for n in range(3000)))
    for shown in (job.feed.html(), job.feed.record(), job.feed.text()):
        assert "word2900" in shown and "word2999" in shown and "word10&" not in shown
    assert "<word" not in job.feed.record()


def test_a_printed_line_stays_with_the_display_that_follows_it(job):
    def section(title, bundle):
        job.write(".log", [{"stream": "stdout", "text": f"noise\n{title}\n"}, {"display": bundle}])

    section("<a>", image(1))
    section("b", image(2))
    assert "&lt;a&gt;" in job.panel.displays[0].html
    section("c", html("table"))
    assert job.below == ["<a>", "image 1", "b", "image 2", "c", "table"]
    for n in range(4):
        section(f"class {n}", image(n))
    assert "class 1 · 4 of 6" in job.slide_to(0, 3)


def test_a_sweep_points_to_the_displays_of_its_jobs(job):
    other = SyncQueue("gpu", dispatch=job.plane).submit({"x": 2})
    job.displays({"text/plain": "text"})
    assert not any("stream" in note for note in polled(GroupFeed(job.plane, [other, job.id])).panel.notes)
    job.displays(image(1))
    assert (
        f"%lakeshore stream {job.id[-8:]}`" in polled(GroupFeed(job.plane, [other, job.id])).panel.notes[-1]
    )


def test_a_job_that_succeeds_after_an_interrupt_is_marked(job):
    assert job.plane.interrupt(job.id, fence=1, at=1.0)
    job.plane.ack(job.id, "w", frame=wire.end_frame(0))
    assert "succeeded · interrupted" in polled(job.feed).text()
    other = SyncQueue("gpu", dispatch=job.plane).submit({"x": 2})
    assert polled(GroupFeed(job.plane, [job.id, other])).text().count("interrupted") == 1
