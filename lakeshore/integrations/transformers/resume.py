"""Save and continue `transformers.Trainer.train`.

A resumed call gets ``resume_from_checkpoint``, with a folder that only tells the trainer its step. Trainer's
own files would not be exact: they lack the running loss, the state of most callbacks, and the batch that was
read ahead. The snapshot has all of that, and puts it back when the loop arrives at the step.
"""

from __future__ import annotations

import contextlib
import ctypes
import dataclasses
import inspect
import math
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.bytecode import local_names
from lakeshore.analysis.function_copies import locals_of
from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import replaced
from lakeshore.cells.resume.frameworks.aspect import add_training
from lakeshore.cells.resume.frameworks.training import (
    Invocation,
    Listener,
    Training,
    do_nothing,
    library_class,
    plain_attributes,
    set_plain_attributes,
)
from lakeshore.cells.resume.obstacles import Obstacle, require
from lakeshore.context import run
from lakeshore.tracking import accesses

_COUNTERS: Final = (
    "state", "control", "current_flos", "_tr_loss", "_total_loss_scalar", "_globalstep_last_logged",
    "_initial_global_step", "_initial_num_input_tokens_seen",
)  # fmt: skip
"""The attributes of a trainer that its loop changes."""
_LOCAL_COUNTERS: Final = (
    "tr_loss", "grad_norm", "learning_rate", "step", "steps_skipped", "update_step", "total_batched_samples",
)  # fmt: skip
"""The local variables that the loop changes, and does not derive from a checkpoint, before version 5.3."""
_REPLACED: Final = ("get_batch_samples", "_evaluate", "_load_callback_state", "_load_from_checkpoint")
_NEEDS: Final = Needs(
    "save `Trainer.train`", [f"transformers.trainer:Trainer.{name}" for name in _REPLACED], since="4.46"
)
_NEEDS_IN_LOOP: Final = Needs(
    _NEEDS.action, attributes=["_created_lr_scheduler", "_globalstep_last_logged", "_total_loss_scalar"]
)
_UNIQUE_ARGUMENTS: Final = ("logging_dir", "run_name")
"""The training arguments that may contain the time or the name of the host."""
POSITION: Final = frozenset({"epoch", "steps_trained_in_current_epoch", "num_update_steps_per_epoch"})
"""The variables that the loop has in every version since 4.46."""


class Progress(NamedTuple):
    """The running epoch, the steps that it has made, and the seconds that all attempts have trained."""

    epoch: int
    step: int
    seconds: float


class LocalProgress(NamedTuple):
    """The progress of a version that has `_LOCAL_COUNTERS`, with their values."""

    position: Progress
    counters: dict[str, Any]


class Checkpoint(NamedTuple):
    """The `_COUNTERS` of a trainer, the state dicts of its parts, and the attributes of its callbacks."""

    counters: dict[str, Any]
    parts: list[Any]
    callbacks: list[dict[str, Any]]


class TransformersTraining(Training):
    """A call of `Trainer.train`."""

    CLASS = "Trainer"
    METHOD = "train"
    CAN_SKIP_BATCHES = True

    def __init__(self, call: Invocation, listener: Listener) -> None:
        super().__init__(call, listener)
        self._trainer = call.owner
        self._state: Any = None
        self._epoch = 0
        self._step = 0
        self._first_step = 0
        self._n_batches = math.inf
        self._started = time.monotonic()
        self._earlier_seconds = 0.0
        self._counters: dict[str, Any] = {}
        self._batches: Iterator[Any] | None = None
        self._prologue = contextlib.ExitStack()

    def obstacle(self) -> str | None:
        """Return why the call cannot be saved at all, or None."""
        trainer = self._trainer
        if trainer.args.world_size > 1 or trainer.accelerator.distributed_type != "NO":
            return "`Trainer.train` uses several processes, DeepSpeed or FSDP. Use its own checkpoints"
        if self.call.bind().arguments.get("trial") is not None:
            return "`Trainer.train` runs a trial of a search. Run each trial as a job of its own"
        return _NEEDS.problem("transformers")

    def has_one_epoch(self) -> bool:
        """Return whether all steps are in one epoch. A stream of data counts as one epoch."""
        return bool(read_position()["num_update_steps_per_epoch"] >= self._trainer.state.max_steps)

    def weights(self) -> list[Any]:
        """Return the model's tensors."""
        return list(self._trainer.model.state_dict().values())

    def inputs(self) -> Any:
        """Return the data and the arguments."""
        trainer = self._trainer
        options = trainer.args.to_dict()
        for name in _UNIQUE_ARGUMENTS:
            options.pop(name, None)
        # A dataset of `datasets` has a digest of its content, and is pickled with the paths of its cache.
        data = [getattr(each, "_fingerprint", each) for each in (trainer.train_dataset, trainer.eval_dataset)]
        callbacks = [type(callback).__name__ for callback in trainer.callback_handler.callbacks]
        return options, data, callbacks, self.call.args, self.call.kwargs

    def progress(self) -> Progress | LocalProgress:
        """Return the position of the loop."""
        require("transformers", _NEEDS_IN_LOOP, self._trainer)
        variables = read_position()
        if not variables:
            raise Obstacle(
                "`Trainer.train` runs a loop that lakeshore does not know. Use its own checkpoints"
            )
        position = Progress(self._epoch, self._step, self._earlier_seconds + time.monotonic() - self._started)
        if "tr_loss" not in variables:
            return position
        return LocalProgress(
            position, {name: variables[name] for name in _LOCAL_COUNTERS if name in variables}
        )

    def iterators(self) -> list[Any]:
        """Return the iterator over the epoch's batches."""
        return [self._batches]

    def checkpoint(self) -> Checkpoint:
        """Return what Trainer would write to a checkpoint, and the state that it omits."""
        if any(each.grad is not None and each.grad.any() for each in self._trainer.model.parameters()):
            raise Obstacle("Trainer has left gradients for its next step. Upgrade Transformers")
        attributes = vars(self._trainer)
        return Checkpoint(
            counters={name: attributes[name] for name in _COUNTERS if name in attributes},
            parts=[part.state_dict() for part in self._parts()],
            callbacks=[plain_attributes(callback) for callback in self._stateful_callbacks()],
        )

    def _parts(self) -> list[Any]:
        trainer = self._trainer
        parts = (trainer.model, trainer.optimizer, trainer.lr_scheduler, trainer.accelerator.scaler)
        return [part for part in parts if part is not None]

    def _stateful_callbacks(self) -> list[Any]:
        return [each for each in self._trainer.callback_handler.callbacks if not _has_resources(each)]

    @contextlib.contextmanager
    def picklable(self) -> Iterator[None]:
        """Mark the callbacks of experiment trackers as not connected."""
        with contextlib.ExitStack() as stack:
            for callback in self._trainer.callback_handler.callbacks:
                if _is_connected(callback):
                    stack.enter_context(replaced(callback, _initialized=False))
            yield

    def run(self) -> Any:
        """Make the call."""
        __tracebackhide__ = True
        module = sys.modules["transformers.trainer"]
        self.intercept(module.CallbackHandler, "on_epoch_begin", self._begin_epoch)
        self.intercept(module.Trainer, "get_batch_samples", self._begin_step)
        if run.fence > 1:
            self.intercept(module.Trainer, "_sorted_checkpoints", self._sort)  # before version 5
            self.intercept(sys.modules["transformers.trainer_utils"], "sort_checkpoints", self._sort)
        if self.saved is None:
            return self.call()
        self.intercept(module.Trainer, "_finalize_training", self._finalize)
        self.intercept(module, "skip_first_batches", self._skip_batches)
        progress = self.saved.progress
        if isinstance(progress, LocalProgress):
            progress, self._counters = progress
        self._epoch, self._step, self._earlier_seconds = progress
        self._first_step = self._step
        with self._prologue:
            bound = self.call.bind()
            bound.arguments["resume_from_checkpoint"] = self._skip_to_step()
            result = self.call.function(*bound.args, **bound.kwargs)
        self._check_best_checkpoint()
        return result

    def _skip_to_step(self) -> str:
        """Keep `train` from repeating its preparations, and return a checkpoint that has only the step."""
        assert self.saved is not None
        trainer = self._trainer
        until_resumed = self._prologue.enter_context
        until_resumed(replaced(trainer.args, ignore_data_skip=False))
        until_resumed(replaced(trainer, _load_from_checkpoint=do_nothing, _evaluate=do_nothing))
        until_resumed(replaced(trainer, _load_callback_state=self._set_position))
        if self.saved.checkpoint is None:
            state = trainer.state
            loader = trainer.callback_handler.train_dataloader
            self._keep_objects()
            until_resumed(replaced(trainer, get_train_dataloader=lambda: loader))
        else:
            state = self.saved.checkpoint.counters["state"]
        position = dataclasses.replace(
            state, log_history=[], stateful_callbacks={}, best_metric=None, best_model_checkpoint=None
        )
        until_resumed(accesses.unobserved())
        folder = until_resumed(tempfile.TemporaryDirectory(prefix="lakeshore-"))
        position.save_to_json(str(Path(folder, "trainer_state.json")))
        return folder

    def _keep_objects(self) -> None:
        """Protect a trainer that was saved in the middle of its loop from the start of `train`."""
        trainer = self._trainer
        handler = trainer.callback_handler
        until_resumed = self._prologue.enter_context
        for obj in (trainer, trainer.accelerator):  # their present attributes return at the saved step
            until_resumed(replaced(obj, **vars(obj)))
        vars(trainer).update(model_init=None, neftune_noise_alpha=None, _created_lr_scheduler=False)
        until_resumed(replaced(handler, callbacks=list(filter(_has_resources, handler.callbacks))))
        for weight in trainer.model.parameters():  # older versions may end an epoch in the middle of a step
            self._prologue.callback(setattr, weight, "grad", weight.grad)

    def _set_position(self) -> None:
        """Change the step that Trainer has just loaded, and from which it is about to derive its position."""
        position = GlobalStep(self._trainer.state.global_step)
        position.epoch = self._epoch
        position.step = self._step
        self._trainer.state.global_step = position

    def _skip_batches(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Give the shortened loader its epoch. Version 4 would shuffle it as in the first one."""
        loader = original(*args, **kwargs)
        if self.saved is not None and hasattr(loader, "set_epoch"):
            loader.set_epoch(self._epoch)
        return loader

    def _restore_loop(self) -> None:
        """Verify the position of the loop, and give it its local counters."""
        variables = read_position()
        self._n_batches = variables.get("steps_in_epoch", math.inf)
        is_too_far = variables.get("update_step", 0) > self._step
        is_other_loop = self._counters and "tr_loss" not in variables
        if variables.get("epoch") != self._epoch or is_too_far or is_other_loop:
            self.listener.session.start_again("this version of Trainer cannot continue at the saved step")
        if self._counters:
            write_position(self._counters)
        elif "tr_loss" in variables:
            self._derive_counters(variables)

    def _derive_counters(self, variables: dict[str, Any]) -> None:
        """Set the counts of batches, which the snapshots of lakeshore 0.3 and earlier lack."""
        if "steps_skipped" in variables:
            write_position({"step": variables["steps_skipped"] - 1, "steps_skipped": 0})
        is_uneven = self._n_batches % self._trainer.args.gradient_accumulation_steps != 0
        if "total_batched_samples" in variables and self._epoch and is_uneven:
            self.listener.session.start_again(
                "its snapshot lacks the count of batches that Transformers 4.46 needs"
            )

    def _arrive(self) -> None:
        """Give the trainer the state that it had at the saved step."""
        saved = self.saved
        assert saved is not None
        self.saved = None
        self._restore_loop()
        self._prologue.close()
        trainer = self._trainer
        if saved.checkpoint is not None:
            self._load(saved.checkpoint)
        if "_tr_loss" not in vars(trainer) and not self._counters:
            self.listener.session.note(
                "this version of Trainer restarts its running loss, so logged losses may differ"
            )
        if any(map(_is_connected, trainer.callback_handler.callbacks)):
            self.listener.session.note(
                "the experiment tracker of Trainer was set up again, and may show a new run"
            )
        if saved.iterators is not None:
            (self._batches,) = saved.iterators
        elif self._step > 0:
            self.listener.session.note(
                f"Trainer has read its data again up to step {trainer.state.global_step}. The results differ "
                "from an uninterrupted run if the dataset or the collator is random"
            )
        self._state = trainer.state
        saved.restore_random_states()

    def _load(self, checkpoint: Checkpoint) -> None:
        vars(self._trainer).update(checkpoint.counters)
        for part, state in zip(self._parts(), checkpoint.parts, strict=True):
            part.load_state_dict(state)
        for callback, attributes in zip(self._stateful_callbacks(), checkpoint.callbacks, strict=True):
            set_plain_attributes(callback, attributes)

    def _begin_epoch(self, original: Callable[..., Any], handler: Any, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        if handler is not trainer.callback_handler:
            return original(handler, *args, **kwargs)
        if self.saved is not None and self._step > 0:  # this epoch has begun in the earlier attempt
            return trainer.control
        if self.saved is not None:
            self._arrive()
        elif trainer.state is not self._state:  # the first epoch, also after `auto_find_batch_size` retries
            self._batches = None
            # The user may have passed a checkpoint.
            variables = read_position()
            n_skipped = variables.get("steps_trained_in_current_epoch", 0)
            self._epoch = variables.get("epoch", 0)
            self._step = n_skipped // trainer.args.gradient_accumulation_steps
            self._n_batches = variables.get("steps_in_epoch", math.inf)
            self._first_step = self._step
        else:
            self._epoch += 1
            self._step = 0
            self._first_step = 0
            self._batches = None
            self.listener.between_epochs()
        self._state = trainer.state
        return original(handler, trainer.args, trainer.state, trainer.control, **kwargs)

    def _begin_step(
        self, original: Callable[..., Any], trainer: Any, batches: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if trainer is not self._trainer:
            return original(trainer, batches, *args, **kwargs)
        saved = self.saved
        if saved is not None:
            update = self._counters.get("update_step", self._step)
            if read_position().get("update_step", update) < update:
                return [], None  # without batches, the loop only counts the update
            self._arrive()
        if self._batches is None:
            self._batches = batches
        # Before version 4.52, the loop may ask for batches again after the last one.
        has_batches = self._step * trainer.args.gradient_accumulation_steps < self._n_batches
        if self._step > self._first_step and has_batches:
            self.listener.between_steps()
        self._step += 1
        samples = original(trainer, self._batches, *args, **kwargs)
        if saved is not None and saved.iterators is None:  # skipping the earlier batches has drawn numbers
            saved.restore_random_states()
        return samples

    def _finalize(
        self, original: Callable[..., Any], trainer: Any, trial: Any, n_samples: int, start_time: float
    ) -> Any:
        """Report the duration and the speed of all attempts together."""
        if trainer is self._trainer:
            start_time -= self._earlier_seconds
        return original(trainer, trial, n_samples, start_time)

    def _sort(self, original: Callable[..., list[str]], *args: Any, **kwargs: Any) -> list[str]:
        """Hide the checkpoints of later steps from the rotation, until this attempt writes them again."""
        bound = inspect.signature(original).bind(*args, **kwargs)
        bound.arguments["use_mtime"] = False  # the times of restored and rewritten folders are out of order
        step = self._trainer.state.global_step
        reached = [path for path in original(*bound.args, **bound.kwargs) if _step_of(path) <= step]
        return sorted(reached, key=lambda path: _step_of(path) == step)

    def _check_best_checkpoint(self) -> None:
        best = self._trainer.state.best_model_checkpoint
        if best is not None and not Path(best).is_dir():
            self.listener.session.note(
                f"Trainer could not use its best checkpoint, because {best} was written by an earlier "
                "attempt and no longer exists"
            )


def _step_of(path: str) -> int:
    _, _, number = path.rpartition("-")
    return int(number) if number.isdecimal() else 0


def _has_resources(callback: object) -> bool:
    """Return whether a callback opens a progress bar or a tracker's run when the training begins."""
    kind: type = library_class(callback, "transformers.")
    return kind.__name__ == "ProgressCallback" or kind.__module__.startswith("transformers.integrations")


def _is_connected(callback: object) -> bool:
    return _has_resources(callback) and vars(callback).get("_initialized") is True


add_training("transformers.trainer", TransformersTraining)


# Read and set the position of Trainer's loop, which it keeps in local variables. The position cannot be
# computed from the step, because the versions count differently. Before 4.52, the number of steps in an epoch
# is rounded down, although the loop makes the incomplete one. After a checkpoint within an epoch, older
# versions count the batches (before 4.57) and the updates (before 5.3) from zero again. Version 4.46 also
# counts the batches across epochs. See
# https://github.com/huggingface/transformers/blob/v4.47.1/src/transformers/trainer.py


def _frame() -> FrameType | None:
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return next((frame for frame in frames if POSITION.issubset(local_names(frame.f_code))), None)


def read_position() -> dict[str, Any]:
    """Return the variables of the loop that has made the current call, or nothing if it is unknown."""
    frame = _frame()
    return {} if frame is None else locals_of(frame)


def write_position(values: Mapping[str, Any]) -> None:
    """Assign to variables of that loop."""
    frame = _frame()
    assert frame is not None
    frame.f_locals.update(values)
    if sys.version_info < (3, 13):  # https://peps.python.org/pep-0667/
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))


class GlobalStep(int):
    """A step that Trainer divides into `epoch` and `step`, whatever it takes for the length of an epoch."""

    epoch = 0
    step = 0

    def __floordiv__(self, per_epoch: int) -> int:
        return self.epoch

    def __mod__(self, per_epoch: int) -> int:
        return self.step
