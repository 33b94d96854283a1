"""Assigns one GPU to each worker, using the environment variables of the NVIDIA and AMD runtimes.

https://docs.nvidia.com/cuda/cuda-programming-guide/05-appendices/environment-variables.html
https://rocm.docs.amd.com/en/latest/conceptual/gpu-isolation.html
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

CUDA: Final = "CUDA_VISIBLE_DEVICES"
ORDER: Final = "CUDA_DEVICE_ORDER"
BY_BUS: Final = "PCI_BUS_ID"
"""The order in which nvidia-smi and SLURM number the devices. CUDA's default is the fastest first."""
ROCR: Final = "ROCR_VISIBLE_DEVICES"
HIP: Final = ("HIP_VISIBLE_DEVICES", CUDA, "GPU_DEVICE_ORDINAL")
"""On AMD, these variables select from the devices that ROCR_VISIBLE_DEVICES exposes."""
_NAME: Final = re.compile(r"\d+|(GPU|MIG)-[\w/-]+")
_LISTED: Final = re.compile(r"^(?:GPU (\d+):|\s+MIG )(?:(.*)\(UUID: ([\w/-]+)\))?", re.MULTILINE)
_UNKNOWN: Final = "NVIDIA GPU"
_AMD_NODES: Final = Path("/sys/class/kfd/kfd/topology/nodes")
_RENDERERS: Final = Path("/dev/dri")
_RUNTIME_FILES: Final = ("/dev/nvidia-uvm", "/dev/kfd")
"""The devices that CUDA and ROCm open when they are initialized."""


class Gpu(NamedTuple):
    """A GPU or a MIG instance.

    Attributes
    ----------
    id : str
        It is the same in all processes of the machine, however they number their GPUs.
    number, product : str
        As nvidia-smi lists them. The second MIG instance of GPU 0 has the number ``0:1``.
    variables : dict
        The environment variables that restrict a process to it.
    """

    id: str
    number: str
    product: str
    variables: dict[str, str]


class _Card(NamedTuple):
    """A GPU that nvidia-smi lists, with the UUIDs of the MIG instances that it is split into."""

    number: str
    uuid: str
    product: str
    instances: list[str]


class _Nvidia:
    """The NVIDIA devices of this process. `visible` is None if the devices cannot be determined."""

    def __init__(self, cards: list[_Card], environment: Mapping[str, str]) -> None:
        self._cards = cards
        self._inherited = inherited = _inherited(environment, CUDA)
        # Inherited numbers keep the meaning that they have outside the worker.
        is_by_bus = inherited is None or "SLURM_JOB_ID" in environment
        self._order = environment.get(ORDER) or (BY_BUS if is_by_bus else None)
        self._has_listed_numbers = self._order == BY_BUS or len(cards) == 1
        if inherited is None and cards:
            is_split = any(card.instances for card in cards)
            inherited = [c.uuid if is_split and not self._has_listed_numbers else c.number for c in cards]
        self.visible = None if inherited is None else [n for name in inherited for n in self.parts(name)]

    def parts(self, name: str) -> list[str]:
        """Return a GPU's MIG instances, or the GPU if it has none. A process can use only one instance."""
        uuid = self.identity(name)
        return next((card.instances for card in self._cards if card.uuid == uuid and card.instances), [name])

    def identity(self, name: str) -> str:
        """Return the full UUID for a device number or UUID prefix, or `name` if the device is unknown."""
        if name.isdecimal():
            found = [card.uuid for card in self._cards if card.number == name and self._has_listed_numbers]
        else:
            uuids = [uuid for card in self._cards for uuid in (card.uuid, *card.instances)]
            found = [uuid for uuid in uuids or self._inherited or [] if uuid.startswith(name)]
        return found[0] if len(found) == 1 else name

    def identified(self, name: str) -> Gpu:
        """Return the device with this name, or raise the `ValueError` of `identified_gpus`."""
        is_mixed = len({card.product for card in self._cards}) > 1
        if name.isdecimal() and is_mixed and not self._has_listed_numbers:
            raise ValueError(
                f"cannot tell which GPU the number {name} means, so set {ORDER}={BY_BUS} or use UUIDs"
            )
        variables = {CUDA: name, ORDER: BY_BUS}  # among equal GPUs, none is the fastest
        uuid = self.identity(name)
        for card in self._cards:
            if uuid in (card.uuid, card.number):
                return Gpu(card.uuid, card.number, card.product, variables)
            if uuid in card.instances:
                return Gpu(uuid, f"{card.number}:{card.instances.index(uuid)}", card.product, variables)
        raise ValueError(f"needs a GPU, but `nvidia-smi -L` does not list GPU {name}")

    def products(self) -> list[str]:
        """Return the product name of each visible device. A MIG instance has that of its GPU."""
        if not self._cards:
            return []
        by_uuid = {uuid: card.product for card in self._cards for uuid in (card.uuid, *card.instances)}
        kinds = set(by_uuid.values())
        default = kinds.pop() if len(kinds) == 1 else _UNKNOWN
        return [by_uuid.get(self.identity(name), default) for name in self.visible or []]

    def environment(self, names: list[str]) -> dict[str, str]:
        """Return the environment variables that restrict a process to these devices."""
        return {CUDA: ",".join(names)} | ({ORDER: self._order} if self._order else {})


class _Amd:
    """The AMD devices of this process."""

    def __init__(self, renderers: list[str], environment: Mapping[str, str]) -> None:
        self._renderers = renderers
        self._count = count = len(renderers)
        self._outer = outer = _inherited(environment, ROCR)
        self._set = [variable for variable in HIP if variable in environment]
        inner = _inherited(environment, self._set[0]) if self._set else None
        self._is_outer = inner is None or inner == outer  # SLURM may give all variables the same list
        given = outer if self._is_outer else inner
        self.visible = [str(number) for number in range(count)] if given is None else given

    def parts(self, name: str) -> list[str]:
        """Return the device itself, because each partition of an AMD GPU has its own number."""
        return [name]

    def identity(self, name: str) -> str:
        """Return the name itself."""
        return name

    def identified(self, name: str) -> Gpu:
        """Return the device with this name, or raise the `ValueError` of `identified_gpus`."""
        try:
            number = name if self._is_outer or self._outer is None else self._outer[int(name)]
            renderer = self._renderers[int(number)]
        except (IndexError, ValueError):
            raise ValueError(f"needs the number of an AMD GPU of this machine, but got {name}") from None
        return Gpu(renderer, number, "AMD GPU", {ROCR: number} | dict.fromkeys(self._set, "0"))

    def products(self) -> list[str]:
        """Return a name for each visible device."""
        return ["AMD GPU"] * min(self._count, len(self.visible))

    def environment(self, names: list[str]) -> dict[str, str]:
        """Return the environment variables that restrict a process to these devices."""
        if self._is_outer:
            return {ROCR: ",".join(names)} | dict.fromkeys(self._set, ",".join(map(str, range(len(names)))))
        return dict.fromkeys(self._set, ",".join(names))


def visible_gpus(environment: Mapping[str, str] = os.environ) -> list[str]:
    """Return the GPUs and MIG instances that a process may use, by number or UUID."""
    return _devices(environment).visible or []


def identified_gpus(environment: Mapping[str, str] = os.environ) -> list[Gpu]:
    """Return the GPUs that a process may use, each of them once.

    Raises
    ------
    ValueError
        If one of them is unknown. The message continues a sentence that starts with an option.
    """
    devices = _devices(environment)
    gpus = map(devices.identified, devices.visible or [])
    return list({gpu.id: gpu for gpu in gpus}.values())


def gpu_names() -> list[str]:
    """Return the product name of each GPU that this process may use. It is empty without such hardware."""
    return _devices(os.environ).products()


def gpu_environments(
    text: str, group: int = 1, environment: Mapping[str, str] = os.environ
) -> list[dict[str, str]]:
    """Return one set of environment variables for each `group` devices in the value of ``--gpus``.

    Raises
    ------
    ValueError
        If the value names no device, a device that is not visible, or not a multiple of `group` devices.
    """
    devices = _devices(environment)
    visible = devices.visible
    is_all = text.strip().lower() == "all"
    if visible == [] or (visible is None and is_all):
        if sys.platform == "darwin":
            raise ValueError(
                f"{text!r}: no GPU can be assigned to a worker. On macOS, all workers share the machine's "
                "GPU automatically, so omit --gpus"
            )
        raise ValueError(
            f"{text!r}: no GPU is visible. Check the output of nvidia-smi and the value of {CUDA}. "
            f"For AMD GPUs, check {ROCR} and {HIP[0]}"
        )
    names = visible if visible and is_all else [name.strip() for name in text.split(",")]
    if not all(map(_NAME.fullmatch, names)):
        raise ValueError(f"{text!r}: expected 'all', GPU numbers such as 0,1, or GPU UUIDs")
    names = [part for name in names for part in devices.parts(name)]
    for name in names:
        if visible and devices.identity(name) not in map(devices.identity, visible):
            raise ValueError(f"{text!r}: GPU {name} is not visible. Visible GPUs: {', '.join(visible)}")
    if len(names) % group:
        raise ValueError(
            f"{text!r}: the number of GPUs must be a multiple of {group} (--gpus-per-worker), got "
            f"{len(names)}"
        )
    return [devices.environment(names[start : start + group]) for start in range(0, len(names), group)]


def _devices(environment: Mapping[str, str]) -> _Nvidia | _Amd:
    """Detect the GPU vendor and return its devices. SLURM may set the variables of both vendors."""
    if cards := _nvidia_cards(environment):
        return _Nvidia(cards, environment)
    renderers = _amd_renderers()
    if renderers or HIP[0] in environment or (ROCR in environment and CUDA not in environment):
        return _Amd(renderers, environment)
    return _Nvidia([], environment)


def _inherited(environment: Mapping[str, str], variable: str) -> list[str] | None:
    """Return the devices in a variable, or None if it is unset."""
    return names_in(environment[variable]) if variable in environment else None


def names_in(value: str) -> list[str]:
    """Return the devices in the value of a variable, up to the first invalid entry, such as -1."""
    return list(itertools.takewhile(_NAME.fullmatch, map(str.strip, value.split(","))))


def has_opened_gpu(pid: int) -> bool:
    """Return whether a process has initialized CUDA or ROCm. This is only known on Linux."""
    return any(path in _RUNTIME_FILES for path in opened_by(pid))


def opened_by(pid: int) -> Iterator[str]:
    """Yield the files that a process has open. Unlike those of psutil, they include devices."""
    with contextlib.suppress(OSError):  # the process has exited, or this is not Linux
        for file in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):  # it was closed meanwhile
                yield str(file.readlink())


def nvidia_smi(environment: Mapping[str, str], *arguments: str) -> str:
    """Return the output of nvidia-smi, or an empty string if it cannot be run."""
    try:
        return subprocess.run(  # noqa: S603 - our own arguments
            ["nvidia-smi", *arguments],  # noqa: S607 - its directory differs between systems
            env=environment,
            capture_output=True,
            text=True,
            timeout=20,
            check=False,
        ).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""


def _nvidia_cards(environment: Mapping[str, str]) -> list[_Card]:
    cards: list[_Card] = []
    for number, product, uuid in _LISTED.findall(nvidia_smi(environment, "-L")):
        if number:
            cards.append(_Card(number, uuid or number, product.strip() or _UNKNOWN, []))
        elif cards and uuid:
            cards[-1].instances.append(uuid)
    return cards


def _amd_renderers() -> list[str]:
    """Return the amdgpu devices that this process can open, in order. A container may expose only some."""
    renderers = []
    for file in sorted(_AMD_NODES.glob("*/properties"), key=lambda file: file.parent.name.zfill(9)):
        with contextlib.suppress(OSError):
            minor = re.search(r"^drm_render_minor (\d+)", file.read_text(), re.MULTILINE)
            if minor is not None and os.access(_RENDERERS / f"renderD{minor[1]}", os.R_OK | os.W_OK):
                renderers.append(f"renderD{minor[1]}")
    return renderers
