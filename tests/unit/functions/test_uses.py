"""A job records the packages that it uses, and no others."""

import importlib
import sys
from importlib.metadata import version

import numpy as np
import pytest
from sklearn.dummy import DummyClassifier

from lakeshore import thunk
from lakeshore.errors import NotImportable
from lakeshore.functions import transport, uses
from lakeshore.inventory import Inventory, current_inventory
from lakeshore.planes.requirements import Difference, Package, Requirements, worker_advice


def used(call):
    packages = Requirements.of(call.__envelope__(id="i").fn).packages
    return {package.name or package.module: package for package in packages}


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("import a.b, json\nfrom c import d\nfrom . import e", {"a.b", "c.d"}),
        ("def f():\n    yield 1\n    import a", {"a"}),
        ("async def f():\n    async with x:\n        import a", {"a"}),
        ("with x, y:\n    import a", {"a"}),
        ("try:\n    import a\nfinally:\n    x.close()", {"a"}),
        ("try:\n    import a\nexcept ImportError:\n    import b\nimport c", {"c"}),
        ("try:\n    import a\nexcept (OSError, x.Error) as e:\n    import b", set()),
        ("def f():\n    try:\n        with x:\n            import a\n    except:\n        pass", set()),
        ("with contextlib.suppress(ImportError):\n    import a", set()),
    ],
)
def test_imports_with_a_fallback_do_not_count(source, found):
    assert uses.imports_of(compile(source, "<test>", "exec")) == found


def test_a_function_uses_its_imports_captures_and_arguments():
    model = DummyClassifier()

    def job(rows):
        import absent_module  # noqa: F401 - only recorded
        from PIL import Image  # noqa: F401 - only recorded

        return model

    assert used(thunk(job, {"x": [np.zeros(2)]})) == {
        "absent_module": Package("absent_module", "", "", False),
        "numpy": Package("numpy", "numpy", version("numpy"), False),
        "pillow": Package("PIL", "pillow", version("pillow"), True),
        "scikit-learn": Package("sklearn", "scikit-learn", version("scikit-learn"), True),
    }
    assert used(thunk(lambda: 1)) == used(thunk(pow, 2, 3)) == {}
    assert used(thunk(np.eye, 2)).keys() == {"numpy"}


def test_an_own_module_stands_for_its_imports(tmp_path, monkeypatch):
    (tmp_path / "own_helpers.py").write_text("import numpy\nif __name__ == '':\n    import absent_module\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert uses.packages_of(["own_helpers"]) == []
    importlib.import_module("own_helpers")
    try:
        assert [package[1] for package in uses.packages_of(["own_helpers"])] == ["numpy"]
    finally:
        del sys.modules["own_helpers"]


@pytest.mark.parametrize(
    ("package", "differences"),
    [
        (Package("torch", "torch", "2.4.0+cpu", True), []),
        (Package("torch", "torch", "2.5.0+cpu", True), [Difference("torch", "2.5.0", "2.4.1+cu121")]),
        (Package("torch", "torch", "1.0", False), []),
        (Package("sklearn", "scikit-learn", "1.4.2", True), [Difference("scikit-learn", "1.4.2", "1.4.1")]),
        (Package("cv2", "opencv-python", "4.9", True), []),
        (Package("jax", "", "", False), [Difference("jax", "", None)]),
    ],
)
def test_which_versions_are_compatible(package, differences):
    packages = {"torch": "2.4.1+cu121", "scikit-learn": "1.4.1", "opencv-python-headless": "4.9"}
    worker = Inventory("3.12.9", "linux-x86_64", packages, frozenset({"cv2"}))
    assert Requirements("3.12.1", (package,)).unmet(worker) == differences


def test_the_inventory_follows_an_installation(tmp_path, monkeypatch):
    before = current_inventory()
    assert before.packages["scikit-learn"] == version("scikit-learn")
    assert current_inventory() is before
    (tmp_path / "New_Thing-1.2.dist-info").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    after = current_inventory()
    assert after.packages["new-thing"] == "1.2"
    assert Inventory.from_data(after.to_data()) == after
    with pytest.raises(ValueError, match="inventory"):
        Inventory.from_data({**after.to_data(), "python": "3\x1b[2J"})


def test_a_pickle_from_another_version_names_that_version():
    fn = thunk(lambda: np.ones).__envelope__(id="i").fn
    blob = b"cnumpy._later.numeric\nones\n."
    digest = f"sha256:{transport.hashlib.sha256(blob).hexdigest()}"
    fn = {**fn, "blob": blob, "hash": digest, "uses": [["numpy", "numpy", "9.0.0", True]]}
    with pytest.raises(NotImportable, match=r"numpy==9\.0\.0"):
        transport.resolve(fn, registry=None, allow_pickled=True, runtime_policy="minor", trusted=True)


@pytest.mark.parametrize("metadata", ["mine-1.dist-info/direct_url.json", "mine.egg-info/PKG-INFO"])
def test_no_advice_takes_a_package_from_an_index_that_is_not_from_there(tmp_path, monkeypatch, metadata):
    (tmp_path / metadata).parent.mkdir()
    (tmp_path / metadata).write_text("{}")
    monkeypatch.syspath_prepend(tmp_path)
    needed = Requirements.of({"uses": uses.packages_of(["mine", "numpy"])})
    advice = worker_advice(needed.unmet(Inventory("3.11", "linux")))
    assert "install mine from its source" in advice
    assert "`pip install numpy==" in advice and "mine==" not in advice
