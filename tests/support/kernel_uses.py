"""Cells that must work in a durable kernel, wherever it runs."""


def use_lakeshore(nb):
    nb.ok("import os, sys, lakeshore\nfrom pathlib import Path\n%load_ext lakeshore")
    nb.ok("Path('scaling.py').write_text('FACTOR = 3'); Path('in.txt').write_text('5')", "import scaling")
    cell = "%%lakeshore run gpu\ny = scaling.FACTOR * int(open('in.txt').read())\n"
    cell += "place = os.getcwd(), sys.prefix"
    nb.ok(f"{cell}\nPath('out.txt').write_text('made')")
    assert nb.ok("y, place == (os.getcwd(), sys.prefix), open('out.txt').read()") == "(15, True, 'made')"
    assert nb.ok("Path('in.txt').write_text('6')", f"{cell}\nPath('out.txt').write_text('made')", "y") == "18"
    nb.ok("%%lakeshore submit gpu\ny + scaling.FACTOR")
    assert nb.ok("result = %lakeshore wait _lakeshore\nresult") == "21"
    assert nb.ok("q = lakeshore.SyncQueue('gpu')\nq.plane.trusted") == "True"
    nb.ok("%%lakeshore run gpu --background\nz = y + 1", "%lakeshore wait _lakeshore")
    assert nb.ok("%lakeshore load _lakeshore", "z") == "19"
    nb.ok("%%lakeshore run gpu --grid k=[1,2]\nk = 0\nPath(f'{k}.txt').write_text(str(k * y))")
    assert nb.ok("%lakeshore wait _lakeshore", "open('2.txt').read()") == "'36'"
    nb.ok("%%lakeshore run gpu\nfor k in range(2):\n    pid = os.getpid()")
    assert nb.ok("pid == os.getpid()") == "False"
    nb.ok("%lakeshore worker start near", "near = lakeshore.SyncQueue('near')")
    assert nb.ok("near.result(near.submit(lakeshore.thunk(os.getpid))) == os.getpid()") == "True"
    nb.ok("own = os.getpid()")
    assert "kernel:" not in nb.run("%lakeshore worker stop").text
    assert nb.ok("%lakeshore status", "own == os.getpid()") == "True"
    assert "kernel train.ipynb" in nb.run("%lakeshore ls").text
    assert "kernel train.ipynb" not in nb.run("%lakeshore").text


def wheel_cell(name):
    """Return a cell that builds a package in the directory `wheels`."""
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\nRequires-Dist: msgpack"
    files = {
        f"{name}.py": f"NAME = {name!r}",
        f"{name}-1.dist-info/METADATA": metadata,
        f"{name}-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any",
        f"{name}-1.dist-info/RECORD": "",
    }
    return (
        "import os, zipfile\nwheels = os.path.expanduser('~')\n"
        f"with zipfile.ZipFile(wheels + '/{name}-1-py3-none-any.whl', 'w') as wheel:\n"
        f"    for item in {files!r}.items(): wheel.writestr(*item)\ndel wheel"
    )
