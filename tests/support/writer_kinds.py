"""Objects that write their state to a file when they are closed or dropped."""

from typing import NamedTuple

IMPORTS = """
import csv, dbm.dumb, json, logging, mailbox, os, pathlib, shelve, tarfile, tempfile, wave, zipfile
class Cache:
    def __init__(self, path):
        self.path, self.data = path, {}
    def __del__(self, json=json):  # IPython deletes the variables in any order
        with open(self.path, 'w') as file:
            json.dump(self.data, file)
class Store:
    def __init__(self, folder, stem):
        self.folder, self.stem, self.data = pathlib.Path(folder), stem, {}
    def __exit__(self, *error):
        store(self)
def store(it):
    (it.folder / f'{it.stem}.json').write_text(json.dumps(it.data))
def closing_over(writer):
    return lambda: writer
def member(name):
    return tarfile.TarInfo(name)
"""


class Kind(NamedTuple):
    """Code that opens a writer, adds the word `{}` to it, and completes its file."""

    start: str
    add: str
    end: str


WRITERS = {
    "shelf": Kind("shelf = shelve.Shelf(dbm.dumb.open('shelf'))", "shelf['{}'] = 1", "shelf.close()"),
    "nested": Kind(
        "nested = {'a': [shelve.Shelf(dbm.dumb.open('nested'), writeback=True)]}",
        "nested['a'][0]['{}'] = []",
        "nested['a'][0].close()",
    ),
    "archive": Kind(
        "archive = zipfile.ZipFile('a.zip', 'w')", "archive.writestr('{}', '')", "archive.close()"
    ),
    "enclosed": Kind(
        "enclosed = closing_over(zipfile.ZipFile('b.zip', 'a'))",
        "enclosed().writestr('{}', '')",
        "enclosed().close()",
    ),
    "tar": Kind("tar = tarfile.open('a.tar', 'w')", "tar.addfile(member('{}'))", "tar.close()"),
    "sound": Kind(
        "sound = wave.open('a.wav', 'wb')\nsound.setparams((1, 1, 8000, 0, 'NONE', ''))",
        "sound.writeframes(b'{}')",
        "sound.close()",
    ),
    "mail": Kind("mail = mailbox.mbox('mail')", "mail.add('{}')", "mail.close()"),
    "cache": Kind("cache = Cache('cache.json')", "cache.data['{}'] = 1", "cache.__del__()"),
    "stem": Kind("stem = Store('.', 'stem')", "stem.data['{}'] = 1", "stem.__exit__()"),
    "records": Kind("records = open('records', 'w+')", "records.write('{}')", "records.close()"),
}
HARMLESS = """
class Job:
    def __init__(self):
        self.root, self.input, self.log = os.getcwd(), 'log.txt', open('job.txt', 'w')
    def __del__(self):
        self.log.close()
        print('finished', self.input, self.root)
job = Job()
log = open('log.txt', 'a')
rows = csv.writer(open('rows.csv', 'w', buffering=1))
handler = logging.FileHandler('run.log', 'w')
logging.getLogger('run').addHandler(handler)
scratch = tempfile.NamedTemporaryFile(prefix='scratch')
folder = tempfile.TemporaryDirectory()
with zipfile.ZipFile('closed.zip', 'w') as closed: pass
"""
USE_HARMLESS = """
for each in (job.log, log): print('line', file=each, flush=True)
rows.writerow(['line'])
logging.getLogger('run').error('line')
for name in (scratch.name, folder.name + '/a', 'closed.zip'):
    with open(name, 'a') as file: file.write('line')
"""
UNSAVABLE = """
class Stuck:
    def __reduce__(self):
        os.kill(os.getpid(), 9)
stuck = Stuck()
"""
"""The kernel dies during the save of the cell that ends with these lines."""


def cell(step, word="", names=WRITERS):
    """Return the code of one step for all writers."""
    lines = (getattr(WRITERS[name], step) for name in names)
    return "\n".join(line.format(word) if step == "add" else line for line in lines)


def contents(folder):
    """Return the bytes of the files in a directory, apart from the notebook."""
    files = (path for path in folder.iterdir() if path.is_file() and path.suffix != ".ipynb")
    return {path.name: path.read_bytes() for path in files}
