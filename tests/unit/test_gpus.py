"""`--gpus` assigns one device to each worker."""

import os

import pytest

from lakeshore.base.gpus import devices, gpu_environments, gpu_names, visible_gpus

CUDA, ORDER = "CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER"
ROCR, HIP = "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"
TWO = "GPU 0: NVIDIA H200 (UUID: GPU-aaaa-01)\nGPU 1: NVIDIA H200 (UUID: GPU-abbb-02)\n"
SPLIT = TWO + "  MIG 3g.20gb Device 0: (UUID: MIG-cccc-03)\n  MIG 3g.20gb Device 1: (UUID: MIG-dddd-04)\n"


@pytest.fixture(autouse=True)
def machine(tmp_path, monkeypatch):
    """Return a function that sets what nvidia-smi lists, and environment variables."""
    for name in list(os.environ):
        if name.startswith(("CUDA_", "ROCR_", "HIP_", "GPU_", "SLURM_")):
            monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", f"{tmp_path}:/bin:/usr/bin")
    monkeypatch.setattr(devices, "_AMD_NODES", tmp_path / "nodes")
    monkeypatch.setattr(devices, "_RENDERERS", tmp_path)

    def set_up(listing, **variables):
        script = tmp_path / "nvidia-smi"
        script.write_text(f"#!/bin/sh\nprintf %s '{listing}'\n")
        script.chmod(0o755)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)

    set_up("")
    return set_up


@pytest.mark.parametrize(
    ("listing", "inherited", "text", "expected"),
    [
        (TWO, None, "all", "0 1"),
        (TWO, None, "1, 1", "1 1"),
        (TWO, None, "GPU-abbb-02,GPU-aa", "GPU-abbb-02 GPU-aa"),
        (TWO, "3,GPU-8a7f", "All", "3 GPU-8a7f"),
        (TWO, "GPU-abbb", "GPU-abbb-02", "GPU-abbb-02"),
        (TWO, "0,-1,1", "all", "0"),
        ("", "GPU-abbb-02", "GPU-ab", "GPU-ab"),
        ("", None, "0,1", "0 1"),
        (SPLIT, None, "all", "0 MIG-cccc-03 MIG-dddd-04"),
        (SPLIT, None, "1", "MIG-cccc-03 MIG-dddd-04"),
        (SPLIT, None, "MIG-dd", "MIG-dd"),
        (SPLIT, "MIG-dddd-04", "all", "MIG-dddd-04"),
    ],
)
def test_each_device_gets_a_worker(machine, listing, inherited, text, expected):
    machine(listing, **({} if inherited is None else {CUDA: inherited}))
    assert [environment[CUDA] for environment in gpu_environments(text)] == expected.split()


@pytest.mark.parametrize(
    ("variables", "order"),
    [
        ({}, "PCI_BUS_ID"),
        ({CUDA: "1"}, None),
        ({CUDA: "1", ORDER: "FASTEST_FIRST"}, "FASTEST_FIRST"),
        ({CUDA: "1", ROCR: "1", "SLURM_JOB_ID": "7"}, "PCI_BUS_ID"),
    ],
)
def test_a_number_keeps_its_meaning(machine, variables, order):
    machine(TWO, **variables)
    (environment,) = gpu_environments("1")
    assert (environment[CUDA], environment.get(ORDER)) == ("1", order)


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({ROCR: "2,3"}, [{ROCR: "2"}, {ROCR: "3"}]),
        ({HIP: "1,2"}, [{HIP: "1"}, {HIP: "2"}]),
        ({ROCR: "4,5,6", HIP: "0,2"}, [{HIP: "0"}, {HIP: "2"}]),
        ({ROCR: "2,3", HIP: "2,3"}, [{ROCR: "2", HIP: "0"}, {ROCR: "3", HIP: "0"}]),
    ],
)
def test_amd_devices_are_selected_by_their_own_variables(machine, variables, expected):
    machine("", **variables)
    assert gpu_environments("all") == expected


def test_amd_devices_that_can_be_opened_are_counted(tmp_path):
    for node, minor in enumerate((0, 128, 129, 130)):
        (tmp_path / "nodes" / str(node)).mkdir(parents=True)
        (tmp_path / "nodes" / str(node) / "properties").write_text(f"device_id 1\ndrm_render_minor {minor}\n")
    for minor in (128, 130):
        (tmp_path / f"renderD{minor}").touch()
    assert gpu_environments("all") == [{ROCR: "0"}, {ROCR: "1"}]


@pytest.mark.parametrize("text", ["2", "0,x", "", "0,,1", "-1", "GPU-a", "GPU-ffff", "MIG-cccc"])
def test_an_unknown_device_is_rejected(machine, text):
    machine(TWO)
    with pytest.raises(ValueError, match=f"^{text!r}: .*0, ?1"):
        gpu_environments(text)


@pytest.mark.parametrize(("hidden", "text"), [("", "all"), ("-1", "0")])
@pytest.mark.parametrize(("platform", "advice"), [("linux", "nvidia-smi.*AMD"), ("darwin", "--gpus")])
def test_without_a_gpu_the_error_says_where_to_look(machine, monkeypatch, hidden, text, platform, advice):
    machine(TWO, **{CUDA: hidden})
    monkeypatch.setattr("sys.platform", platform)
    assert visible_gpus() == []
    with pytest.raises(ValueError, match=f"^{text!r}: no GPU.*{advice}(.*[^.])?$"):
        gpu_environments(text)


def test_a_worker_can_have_several_devices(machine):
    machine(TWO, CUDA_VISIBLE_DEVICES="0,1,2,3")
    assert [each[CUDA] for each in gpu_environments("all", 2)] == ["0,1", "2,3"]
    with pytest.raises(ValueError, match="3"):
        gpu_environments("all", 3)
    machine("", CUDA_VISIBLE_DEVICES="2,3", ROCR_VISIBLE_DEVICES="2,3", HIP_VISIBLE_DEVICES="2,3")
    assert gpu_environments("all", 2) == [{ROCR: "2,3", HIP: "0,1", CUDA: "0,1"}]


@pytest.mark.parametrize(
    ("listing", "variables", "expected"),
    [
        (SPLIT, {}, ["NVIDIA H200"] * 3),
        (TWO.replace("H200", "T4", 1), {CUDA: "GPU-aa"}, ["NVIDIA T4"]),
        (TWO.replace("H200", "T4", 1), {CUDA: "1"}, ["NVIDIA GPU"]),
        ("", {CUDA: "0"}, []),
    ],
)
def test_the_product_names_of_the_visible_gpus(machine, listing, variables, expected):
    machine(listing, **variables)
    assert gpu_names() == expected
