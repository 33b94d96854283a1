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
from pathlib import Path
from typing import Final, NamedTuple

_CUDA: Final = "CUDA_VISIBLE_DEVICES"
_ORDER: Final = "CUDA_DEVICE_ORDER"
_BY_BUS: Final = "PCI_BUS_ID"
"""The order in which nvidia-smi and SLURM number the devices. CUDA's default is the fastest first."""
_ROCR: Final = "ROCR_VISIBLE_DEVICES"
_HIP: Final = ("HIP_VISIBLE_DEVICES", _CUDA, "GPU_DEVICE_ORDINAL")
"""On AMD, these variables select from the devices that ROCR_VISIBLE_DEVICES exposes."""
_NAME: Final = re.compile(r"\d+|(GPU|MIG)-[\w/-]+")
_LISTED: Final = re.compile(r"^(?:GPU (\d+):|\s+MIG )(?:.*\(UUID: ([\w/-]+)\))?", re.MULTILINE)
_AMD_NODES: Final = Path("/sys/class/kfd/kfd/topology/nodes")
_RENDERERS: Final = Path("/dev/dri")


class _Card(NamedTuple):
    """A GPU that nvidia-smi lists, with the UUIDs of the MIG instances that it is split into."""

    number: str
    uuid: str
    instances: list[str]


class _Nvidia:
    """The NVIDIA devices of this process. `visible` is None if the devices cannot be determined."""

    def __init__(self, cards: list[_Card]) -> None:
        self._cards, inherited = cards, _inherited(_CUDA)
        # Inherited numbers keep the meaning that they have outside the worker.
        is_by_bus = inherited is None or "SLURM_JOB_ID" in os.environ
        self._order = os.environ.get(_ORDER) or (_BY_BUS if is_by_bus else None)
        self._has_listed_numbers = self._order == _BY_BUS or len(cards) == 1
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
            found = [uuid for uuid in uuids or _inherited(_CUDA) or [] if uuid.startswith(name)]
        return found[0] if len(found) == 1 else name

    def environment(self, names: list[str]) -> dict[str, str]:
        """Return the environment variables that restrict a process to these devices."""
        return {_CUDA: ",".join(names)} | ({_ORDER: self._order} if self._order else {})


class _Amd:
    """The AMD devices of this process."""

    def __init__(self, count: int) -> None:
        outer = _inherited(_ROCR)
        self._set = [variable for variable in _HIP if variable in os.environ]
        inner = _inherited(self._set[0]) if self._set else None
        self._is_outer = inner is None or inner == outer  # SLURM may give all variables the same list
        given = outer if self._is_outer else inner
        self.visible = [str(number) for number in range(count)] if given is None else given

    def parts(self, name: str) -> list[str]:
        """Return the device itself, because each partition of an AMD GPU has its own number."""
        return [name]

    def identity(self, name: str) -> str:
        """Return the name itself."""
        return name

    def environment(self, names: list[str]) -> dict[str, str]:
        """Return the environment variables that restrict a process to these devices."""
        if self._is_outer:
            return {_ROCR: ",".join(names)} | dict.fromkeys(self._set, ",".join(map(str, range(len(names)))))
        return dict.fromkeys(self._set, ",".join(names))


def visible_gpus() -> list[str]:
    """Return the GPUs and MIG instances that this process may use, by number or UUID."""
    return _devices().visible or []


def gpu_environments(text: str, group: int = 1) -> list[dict[str, str]]:
    """Return one set of environment variables for each `group` devices in the value of ``--gpus``.

    Raises
    ------
    ValueError
        If the value names no device, a device that is not visible, or not a multiple of `group` devices.
    """
    devices = _devices()
    visible = devices.visible
    is_all = text.strip().lower() == "all"
    if visible == [] or (visible is None and is_all):
        if sys.platform == "darwin":
            raise ValueError(
                f"{text!r}: no GPU can be assigned to a worker. On macOS, all workers share the machine's "
                "GPU automatically, so omit --gpus"
            )
        raise ValueError(
            f"{text!r}: no GPU is visible. Check the output of nvidia-smi and the value of {_CUDA}. "
            f"For AMD GPUs, check {_ROCR} and {_HIP[0]}"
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


def _devices() -> _Nvidia | _Amd:
    """Detect the GPU vendor and return its devices. SLURM may set the variables of both vendors."""
    if cards := _nvidia_cards():
        return _Nvidia(cards)
    count = _amd_count()
    if count or _HIP[0] in os.environ or (_ROCR in os.environ and _CUDA not in os.environ):
        return _Amd(count)
    return _Nvidia([])


def _inherited(variable: str) -> list[str] | None:
    """Return the devices in a variable up to the first invalid entry, such as -1, or None if it is unset."""
    if variable not in os.environ:
        return None
    return list(itertools.takewhile(_NAME.fullmatch, map(str.strip, os.environ[variable].split(","))))


def _nvidia_cards() -> list[_Card]:
    try:
        listing = subprocess.run(
            ["nvidia-smi", "-L"],  # noqa: S607 - its directory differs between systems
            capture_output=True,
            text=True,
            timeout=20,
            check=False,
        ).stdout
    except (OSError, subprocess.TimeoutExpired):
        return []
    cards: list[_Card] = []
    for number, uuid in _LISTED.findall(listing):
        if number:
            cards.append(_Card(number, uuid or number, []))
        elif cards and uuid:
            cards[-1].instances.append(uuid)
    return cards


def _amd_count() -> int:
    """Return the number of amdgpu devices that this process can open. A container may expose only some."""
    count = 0
    for file in _AMD_NODES.glob("*/properties"):
        with contextlib.suppress(OSError):
            minor = re.search(r"^drm_render_minor (\d+)", file.read_text(), re.MULTILINE)
            count += minor is not None and os.access(_RENDERERS / f"renderD{minor[1]}", os.R_OK | os.W_OK)
    return count
