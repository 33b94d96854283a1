"""A file is sent in advance only if the user wrote its path, or if it is a small file of the project."""

import argparse
import json
import random
import subprocess
from pathlib import Path

import pytest

from lakeshore.shipping import project
from lakeshore.shipping.git_trees.git import Repository, shipped
from lakeshore.shipping.hidden import HiddenFiles
from lakeshore.shipping.project import Wanted
from lakeshore.shipping.shipment import Shipment
from tests.unit.shipping.test_project_files import write

DATA = {"../data/a.csv", "../data/token_ids.npy"}
FILES = [*DATA, "../data/server.pem", "../../photos/1.jpg", "../shared.csv", "../fold1.csv", "../patients/1"]
FILES += ["scans/1.png", "train.parquet", "secrets/db.yaml"]
WORDS = [
    "the",
    "..",
    "../",
    "../..",
    "data",
    "photos",
    "scans",
    "secrets",
    "*",
    "a",
    "cat",
    "sat",
    "on",
    "it",
]
ODD_WORDS = [*WORDS, "../data", "../*", "*.parquet", "../shared.csv"]
each_job = pytest.mark.parametrize("history", [[], None], ids=["can ask", "cannot ask"])


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A project in which no file is small."""
    monkeypatch.setattr(project, "_FILE_BYTES", 0)
    folder = tmp_path / "laptop/research/study"
    folder.mkdir(parents=True)
    write(folder, dict.fromkeys(FILES, "content"))
    return folder


def sent(folder, source="", *values, **options):
    return set(Shipment(folder, values, [source], **{"kind": "notebook", **options}).manifest.files)


@each_job
@pytest.mark.parametrize(
    "value",
    [
        ODD_WORDS,
        ["cat", *ODD_WORDS],
        tuple(ODD_WORDS),
        set(ODD_WORDS),
        dict(enumerate(ODD_WORDS)),
        {str(n): word for n, word in enumerate(ODD_WORDS)},
        {word: n for n, word in enumerate(ODD_WORDS)},
        [{"text": word} for word in ODD_WORDS],
        [(word, 1) for word in ODD_WORDS],
        "\n".join(ODD_WORDS),
        ["my files are in ../data and ../shared.csv", "cd ../../photos"],
        "my files are in ../data and ../shared.csv",
        "secrets",
        [{"text": "hello"}, {"text": "../data"}],
    ],
)
def test_words_in_data_send_nothing(folder, value, history):
    assert sent(folder, "len(value)", value, history=history) == set()
    assert sent(folder, "", argparse.Namespace(vocabulary=value), kind="function") == set()
    write(folder, {"vocab.json": json.dumps(value, default=list)})
    assert sent(folder, "open('vocab.json')", history=history) == {"vocab.json"}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (f"words = {WORDS}", set()),
        ("frame['scans'], kind == 'scans', frame[['scans', 'age']], print('secrets')", set()),
        ("read('../shared.csv').groupby('patients')", {"../shared.csv"}),
        ("sys.path.append('..'); save(out / 'patients'); read('shared.csv')", set()),
        ("text.replace('..', 'data')", set()),
        ("open('../data/a.csv'); glob('*.npy')", {"../data/a.csv"}),
        ("DATA = '../data'", DATA),
        ("Path('..') / 'data'", DATA),
        ("Path('..', 'data')", DATA),
        ("load('..', 'data')", DATA),
        ("ROOT = '..'; NAME = 'data'; f'{ROOT}/{NAME}'", DATA),
        ("[load('..', name) for name in ['data']]", DATA),
        ("(Path.cwd().parent / 'data').glob('*.csv')", DATA),
        ("def f():\n    here = Path().resolve(); return here.parent / 'data'", DATA),
        ("Path.cwd().parents[1] / 'photos'", {"../../photos/1.jpg"}),
        ("os.path.join(os.path.dirname(os.getcwd()), 'data')", DATA),
        ("os.path.join(os.pardir, 'data')", DATA),
        ("sys.path.append(str(Path.cwd().parent)); model.parent / 'data'", set()),
        ("ROOT = '..'; os.path.join(str(ROOT), 'data', name)", DATA),
        ("ROOT = '../'; ROOT + 'data'", DATA),
        ("ROOT = '..'; f'{ROOT}/data'", DATA),
        ("os.path.join('..', '..', 'photos')", {"../../photos/1.jpg"}),
        ("f'../fold{n}.csv'", {"../fold1.csv"}),
        ("run(['python', 'fit.py', '--images', 'scans'])", {"scans/1.png"}),
        ("!wc ../data/*", DATA),
        ("def fit(root='scans', device='cpu'): pass", {"scans/1.png"}),
        ("open(Path('..') / 'data' / 'a.csv', 'r')", {"../data/a.csv"}),
        ("open(os.path.join('..', 'data', 'a.csv'), 'r')", {"../data/a.csv"}),
        ("os.path.join(os.getenv('ROOT', '../data'), 'fold' + n)", DATA),
        ("copy(Path('../data'), 'backup')", DATA),
        ("ROOT = '..'; glob(f'{ROOT}/data/*.csv')", {"../data/a.csv"}),
        ("print('scans', len(frame.groupby('scans').drop(columns='scans')))", set()),
        ("print(os.listdir('scans'))", {"scans/1.png"}),
        ("plot(title, 'scans'), plot(config.title, '../shared.csv')", {"scans/1.png", "../shared.csv"}),
        ("options.pop('root', '../data')", DATA),
        ("ImageFolder('scans')", {"scans/1.png"}),
        ("def folder():\n    return 'scans'", {"scans/1.png"}),
        ("[f'{split}.parquet' for split in ('train', 'val', 'test')]", {"train.parquet"}),
        ("open('../data/server.pem')", {"../data/server.pem"}),
        ("Path('secrets') / 'db.yaml'", {"secrets/db.yaml"}),
    ],
)
def test_code_sends_the_paths_that_it_writes(folder, source, expected):
    assert sent(folder, source) == sent(folder, source, ODD_WORDS) == expected


@each_job
@pytest.mark.parametrize(
    "value",
    [
        "../data",
        [Path("../data")],
        {"data": {"name": "../data", "size": 1}, "model": {"name": "bert"}},
        argparse.Namespace(root="../data"),
    ],
)
def test_a_setting_sends_its_path(folder, value, history):
    assert sent(folder, "", value, history=history) == DATA


@pytest.mark.parametrize(("name", "text"), [("a.json", '{"root": "../data"}'), ("a.yaml", "root: ../data")])
def test_a_configuration_sends_its_paths(folder, name, text):
    write(folder, {name: text})
    assert sent(folder, f"open({name!r})", history=[]) == {name, *DATA}


@pytest.mark.parametrize(
    ("value", "cell", "expected"),
    [
        (sorted(DATA), "paths = glob('../data/*')", DATA),
        ([(name, "cat") for name in DATA], "rows = scan(Path('..') / 'data')", DATA),
        ("scans", "IMAGES = 'scans'", {"scans/1.png"}),
        ("python fit.py --data ../data", "command = f'python {script} --data ../data'", DATA),
    ],
)
def test_an_unsure_value_counts_if_it_was_typed_or_if_the_job_cannot_ask(folder, value, cell, expected):
    assert sent(folder, "", value, history=["value = download()"]) == set()
    assert sent(folder, "", value, history=[cell]) == sent(folder, "", value) == expected


def test_no_name_inside_a_directory_is_sent_for_a_word(folder):
    packed = Shipment(folder, [ODD_WORDS], kind="notebook").manifest.packed()
    assert b"../../photos" in packed and b"1.jpg" not in packed


def test_a_job_may_check_for_a_written_path_that_does_not_exist(folder):
    manifest = Shipment(folder, [], ["(Path('..') / 'data' / 'new.pt').exists()"], kind="function").manifest
    assert "../data" in manifest.folders and not manifest.unlisted


def test_opened_files_do_not_bring_their_neighbors(folder):
    write(folder, dict.fromkeys([f"../data/{n}.csv" for n in range(3)], "content"))
    wanted = Wanted()
    wanted.add(["../data/0.csv", "../data/1.csv"])
    assert sent(folder, wanted=wanted) == {"../data/0.csv", "../data/1.csv"}
    wanted.add(["../data/2.csv"])
    assert sent(folder, wanted=wanted) == {f"../data/{name}.csv" for name in "012a"}


@pytest.mark.parametrize("directory", ["My Scans", "scans[2]"])
def test_a_directory_with_an_odd_name_does_not_cost_a_job_for_each_file(folder, directory):
    names = [f"{directory}/{n}.png" for n in range(6)]
    write(folder, dict.fromkeys(names, "content"))
    wanted = Wanted()
    wanted.add(names[:3])
    assert sent(folder, wanted=wanted) == set(names)


def test_a_link_does_not_make_outside_files_a_part_of_the_project(folder, monkeypatch):
    monkeypatch.setattr(project, "_FILE_BYTES", 100)
    (folder / "album").symlink_to("../../photos")
    assert sent(folder) == {"scans/1.png", "train.parquet"}


def test_an_outside_file_is_named_with_its_size_whenever_it_is_new(folder, capsys):
    def printed(source):
        Shipment(folder, [], [source], kind="notebook").option(None)
        return capsys.readouterr().err

    (folder / "album").symlink_to("../../photos")
    write(folder, {f"../many/{n}.txt": "x" * 1024 for n in range(5)})
    subprocess.run("git init -q && echo scans >.gitignore", shell=True, cwd=folder, check=True)
    assert "scans/1.png (7 B)" in printed("listdir('scans')")
    assert printed("open('train.parquet')") == ""
    assert "album/1.jpg (7 B)" in printed("listdir('album')")
    assert "5 files in ../many (5.0 KiB)" in printed("listdir('../many')")
    assert printed("listdir('../many')") == ""
    write(folder, {"../many/1.txt": "edited"})
    assert "../many/1.txt (6 B)" in printed("listdir('../many')")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_exclusions_cover_outside_paths_and_links(folder, encoding):
    (folder / ".lakeshoreinclude").write_text("!*.csv \r\n!../patients/\r\n!./scans\r\n!\r\n!x\\", encoding)
    (folder / "alias").symlink_to("scans")
    source = "use('../data', '../patients', 'alias', '../study/scans/1.png', '../shared.csv')"
    assert sent(folder, source) == {"../data/token_ids.npy"}


@pytest.mark.slow
def test_exclusions_agree_with_git(tmp_path):
    folders = ["", "a/", "b/", "a/b/", "b/a/", "a/a/b/"]
    names = [folder + file for folder in folders for file in ("x.csv", "y.txt")]
    write(tmp_path, dict.fromkeys(names, ""))
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    patterns = "*.csv /x.csv a a/ /b a/b **/b a/** a/**/y.txt a/* */x.csv ?.txt [x-y].* x.csv/ * */".split()
    patterns += ["[[:alpha:]].csv", "[![:digit:]].txt", "[z-w]"]
    chance = random.Random(0)
    for _ in range(150):
        lines = [chance.choice(["", "", "!"]) + each for each in chance.sample(patterns, 3)]
        (tmp_path / ".gitignore").write_text("\n".join(lines))
        (tmp_path / ".lakeshoreinclude").write_text("\n".join(f"!{line}" for line in lines))
        asked = subprocess.run(["git", "check-ignore", *names], cwd=tmp_path, capture_output=True, text=True)
        excludes = HiddenFiles(tmp_path, excludes_any=True).excludes
        assert list(filter(excludes, names)) == asked.stdout.split(), lines


def test_exclusions_apply_to_the_git_tree_for_a_host(tmp_path):
    write(tmp_path, dict.fromkeys(["fit.py", "ward/old.csv", "notebooks/own.txt"], ""))
    subprocess.run("git init -q && git add .", shell=True, cwd=tmp_path, check=True)
    write(tmp_path, {"ward/new.csv": "", "credentials.json": "", ".lakeshoreinclude": "!*.csv"})
    write(tmp_path, {"notebooks/.lakeshoreinclude": "!/own.txt"})
    repository = Repository(tmp_path)
    repository.apply_exclusions(tmp_path / "notebooks")
    with shipped(repository) as tree:
        assert tree.paths == {"fit.py"}
