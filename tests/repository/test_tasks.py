"""tasks.py: old interpreters can read it, mistakes are told, nothing is installed twice."""

import ast
import importlib.util
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

ROOT = Path(__file__).parents[2]
FILE = ROOT / "tasks.py"


@pytest.fixture
def tasks(tmp_path, monkeypatch):
    spec = importlib.util.spec_from_file_location("lakeshore_tasks", FILE)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    monkeypatch.setattr(module, "ROOT", tmp_path)
    monkeypatch.setattr(module, "STAMP", tmp_path / "stamp.json")
    (tmp_path / "pyproject.toml").write_text("[project]\n")
    return module


def test_an_old_interpreter_can_read_it_and_say_so():
    tree = ast.parse(FILE.read_text("utf-8"), feature_version=(3, 7))
    for node in ast.walk(tree):
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else [node.module]
            assert {name.partition(".")[0] for name in names} <= sys.stdlib_module_names


def test_no_task_shows_the_tasks():
    done = subprocess.run([sys.executable, FILE], capture_output=True, text=True)
    assert done.returncode == 2
    assert "python3 tasks.py demo" in done.stdout


def test_an_unknown_task_is_named():
    done = subprocess.run([sys.executable, FILE, "tset"], capture_output=True, text=True)
    assert done.returncode == 2
    assert "'tset'" in done.stderr
    assert "demo, test" in done.stderr


def test_a_mistyped_suite_is_named_before_the_large_installations(tasks, monkeypatch):
    monkeypatch.setattr(tasks, "install", pytest.fail)
    with pytest.raises(tasks.TaskError, match=r"'cels'.*cells"):
        tasks.test(["cels"])


def test_installs_once_until_pyproject_changes(tasks, monkeypatch):
    ran = []
    monkeypatch.setattr(tasks, "run", lambda command, **_: ran.append(command) or 0)
    monkeypatch.setattr(tasks, "venv_works", lambda: True)
    monkeypatch.setattr(tasks, "installers", lambda target: iter([["install", target]]))
    tasks.install("notebooks")
    tasks.install("notebooks")
    assert ran == [["install", ".[notebooks]"]]
    tasks.install("dev")
    assert ran[1:] == [["install", ".[dev,notebooks,test]"]]
    tasks.install("notebooks")
    assert len(ran) == 2
    (tasks.ROOT / "pyproject.toml").write_text("[project]\nname = 'x'\n")
    tasks.install("dev")
    assert len(ran) == 3


def test_a_failed_installation_is_told_and_leaves_no_stamp(tasks, monkeypatch):
    monkeypatch.setattr(tasks, "run", lambda command, **_: 1)
    monkeypatch.setattr(tasks, "venv_works", lambda: True)
    monkeypatch.setattr(tasks, "installers", lambda target: iter([["uv"], ["pip"]]))
    with pytest.raises(tasks.TaskError, match="the installation failed"):
        tasks.install("dev")
    assert not tasks.STAMP.exists()


@pytest.fixture
def pip(tasks, monkeypatch):
    """Note the calls of pip in an environment without PyTorch; each fails unless `codes` has a 0 for it."""
    pip = SimpleNamespace(calls=[], codes=[])

    def run(command, **options):
        if "pip" not in command:
            return 1
        pip.calls.append(command)
        options["stderr"].write(b"WARNING: slow\nERROR: no such version\n")
        return pip.codes.pop(0) if pip.codes else 1

    monkeypatch.setattr(tasks, "run", run)
    return pip


@pytest.mark.parametrize("codes", [[0], [1, 0]])
def test_linux_asks_for_a_cpu_build_of_torch_only(tasks, pip, monkeypatch, capsys, codes):
    monkeypatch.setattr(tasks.sys, "platform", "linux")
    pip.codes += codes
    tasks.install_torch()
    assert all(f"torch=={tasks.TORCH}+cpu" in call for call in pip.calls)
    assert [tasks.TORCH_CPU_INDEX in call for call in pip.calls] == [False, True][: len(codes)]
    assert "skipped" not in capsys.readouterr().out


def test_macos_takes_the_plain_build_of_torch(tasks, pip, monkeypatch):
    monkeypatch.setattr(tasks.sys, "platform", "darwin")
    tasks.install_torch()
    assert [call[-1] for call in pip.calls] == [f"torch=={tasks.TORCH}"]


def test_a_failed_installation_of_torch_is_told(tasks, pip, capsys):
    tasks.install_torch()
    assert "ERROR: no such version" in capsys.readouterr().out


def test_any_installed_torch_is_kept(tasks, monkeypatch):
    (tasks.ROOT / "torch.py").touch()
    monkeypatch.setattr(tasks, "PYTHON", sys.executable)
    monkeypatch.setattr(tasks, "torch_installers", lambda: pytest.fail("it would be replaced"))
    tasks.install_torch()


@pytest.fixture
def stages(tasks, monkeypatch):
    """Record the runs of pytest and the installations; the runs return `codes`, and then 0."""
    stages = SimpleNamespace(runs=[], installed=[], codes=[])

    def run(command, **_):
        stages.runs.append(command)
        return stages.codes.pop(0) if stages.codes else 0

    monkeypatch.setattr(tasks, "run", run)
    monkeypatch.setattr(tasks, "install_torch", lambda: stages.installed.append("torch") or True)
    monkeypatch.setattr(tasks, "install", stages.installed.append)
    monkeypatch.setattr(tasks, "programs", lambda _: stages.installed.append("programs"))
    return stages


@pytest.mark.parametrize("codes", [[1], [0, -9], [1, -9]])
def test_a_failed_stage_fails_the_task_and_is_not_rerun(tasks, stages, codes):
    stages.codes += codes
    assert tasks.test(["all"]) == next(filter(None, codes))
    assert ["-n" in command for command in stages.runs] == [True, False]


@pytest.mark.parametrize("codes", [[1], [0, 1], [0, 0, 1]])
def test_the_gate_has_all_quick_tests_and_fails_with_any_stage(tasks, stages, codes):
    stages.codes += codes
    assert tasks.test(["gate"]) == 1
    assert ["--suite=gate" in command for command in stages.runs] == [False, True, True]


def test_the_gate_installs_only_its_own_programs(tasks, monkeypatch):
    packages = []
    monkeypatch.setattr(tasks.shutil, "which", lambda name: None)
    monkeypatch.setattr(tasks, "as_root", lambda: True)
    monkeypatch.setattr(tasks, "apt_install", lambda *names: packages.append(set(names)) or True)
    assert [tasks.programs(["gate"]), tasks.programs([])] == [0, 0]
    gate, everything = packages
    assert gate >= {"chromium", "openssh-server"}
    assert "slurm-wlm" in everything - gate


def test_a_suite_needs_no_timing_tests(tasks, stages):
    stages.codes += [0, pytest.ExitCode.NO_TESTS_COLLECTED]
    assert tasks.test(["hosts"]) == 0
    assert ["--suite=hosts" in command for command in stages.runs] == [True, True]


@pytest.mark.parametrize(
    ("arguments", "installed"),
    [([], []), (["quick"], ["dev", "torch"]), (["all"], ["dev", "torch", "programs", "test-libraries"])],
)
def test_each_form_installs_only_what_it_needs(tasks, stages, arguments, installed):
    assert tasks.test(arguments) == 0
    assert stages.installed == installed


@pytest.mark.parametrize(("code", "word"), [(0, "passed"), (1, "failed")])
def test_the_basic_tests_say_how_to_run_more(tasks, stages, capsys, code, word):
    stages.codes.append(code)
    assert tasks.test([]) == code
    printed = capsys.readouterr().out
    assert word in printed
    assert "tasks.py test quick" in printed


@pytest.mark.parametrize("forms", [[["quick"], ["rest"]], [["all"]], [["quick"], ["hosts"]], [["gate"]]])
@pytest.mark.parametrize("marker", ["quick", "timing", "slow"])
def test_each_test_runs_once(tasks, stages, forms, marker):
    for arguments in forms:
        tasks.test(arguments)
    names = {name: name == marker for name in ("quick", "timing")}
    expressions = [command[command.index("-m", 2) + 1] for command in stages.runs]
    assert sum(eval(expression, names) for expression in expressions) == 1


def test_an_old_python_is_told_what_to_install(tasks, monkeypatch):
    monkeypatch.setattr(tasks.sys, "version_info", (3, 9, 1))
    monkeypatch.setattr(tasks, "newer_python", lambda: None)
    with pytest.raises(tasks.TaskError, match=r"needs 3\.11 or newer"):
        tasks.check_python()


def test_the_environment_of_a_task_is_its_own(tasks, monkeypatch):
    monkeypatch.setenv("LAKESHORE_URL", "https://cp.example.com")
    with tasks.isolated() as env:
        homes = [env[name] for name in ("LAKESHORE_HOME", "JUPYTER_CONFIG_DIR", "IPYTHONDIR")]
        assert all(Path(folder).is_dir() for folder in homes)
        assert "LAKESHORE_URL" not in env
    assert not any(Path(folder).exists() for folder in homes)
