"""Save and continue `Trainer.fit` of Lightning 2.

Lightning's loops keep all their state in objects, so a restored trainer can run its own loop from any batch.
Loading a checkpoint would call `setup` and `configure_optimizers` again, and is not exact in the middle of an
epoch. It is only used if the trainer itself could not be saved.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import replaced
from lakeshore.cells.resume.frameworks.aspect import add_training
from lakeshore.cells.resume.frameworks.training import (
    Invocation,
    Listener,
    Saved,
    Training,
    do_nothing,
    library_class,
)
from lakeshore.errors import DispatchError

_WRITTEN: Final = "training file"
_PRIVATE: Final = {
    "trainer.trainer:Trainer.": "_fit_impl _run_stage _teardown",
    "trainer.call:": "_call_callback_hooks _call_lightning_module_hook _call_teardown_hook",
    "trainer.connectors.checkpoint_connector:_CheckpointConnector.": "resume_start",
    "loops:_FitLoop.": "on_advance_start on_run_start reset setup_data",
    "loops:_TrainingEpochLoop.": "advance on_run_start reset",
    "loops.loop:_Loop.": "restarting",
    "callbacks:ModelCheckpoint.": "_save_checkpoint",
}
"""The private functions that a resumed call replaces or calls, by their owner."""
_OF_A_TRAINER: Final = (
    "_checkpoint_connector._ckpt_path",
    "_checkpoint_connector._loaded_checkpoint",
    "_detect_anomaly",
    "_signal_connector.register_signal_handlers",
    "fit_loop._combined_loader",
)


class Progress(NamedTuple):
    """What `fit` resets, and the state dicts of the callbacks that measure time."""

    should_stop: bool
    timers: list[Any]


class Checkpoint(NamedTuple):
    """Lightning's own checkpoint, and the version of each logger, which names the folder of the run."""

    content: dict[str, Any]
    versions: list[Any]


class LightningTraining(Training):
    """A call of `Trainer.fit`."""

    CLASS = "Trainer"
    METHOD = "fit"

    def __init__(self, call: Invocation, listener: Listener) -> None:
        super().__init__(call, listener)
        self._trainer = call.owner
        is_unified = libraries.is_instance(call.owner, "lightning.pytorch.trainer.trainer", self.CLASS)
        self._package = "lightning.pytorch" if is_unified else "pytorch_lightning"
        self._is_in_own_loop = False  # as opposed to the loop of a tuner, which runs within a callback
        self._has_trained = False
        self._is_epoch_new = True
        self._prologue = contextlib.ExitStack()

    def _module(self, name: str) -> Any:
        return importlib.import_module(f"{self._package}.{name}")

    def obstacle(self) -> str | None:
        """Return why the call cannot be saved at all, or None."""
        if not (libraries.version_of(self._package) or "").startswith("2."):
            return "`Trainer.fit` can only be saved with Lightning 2. Use its own checkpoints"
        strategy = self._trainer.strategy
        if not isinstance(strategy, self._module("strategies").SingleDeviceStrategy):
            return f"`Trainer.fit` uses {type(strategy).__name__}. Use one device, or its own checkpoints"
        names = [f"{self._package}.{owner}{name}" for owner in _PRIVATE for name in _PRIVATE[owner].split()]
        return Needs("save `Trainer.fit`", names, attributes=_OF_A_TRAINER).problem(
            self._package, self._trainer
        )

    def weights(self) -> list[Any]:
        """Return the model's tensors."""
        return list(self.call.bind().arguments["model"].state_dict().values())

    def inputs(self) -> Any:
        """Return the data and the arguments."""
        trainer = self._trainer
        arguments = self.call.bind().arguments
        arguments["self"] = None
        model = arguments.pop("model")
        limits = (trainer.max_epochs, trainer.max_steps, trainer.limit_train_batches)
        options = (trainer.accumulate_grad_batches, trainer.gradient_clip_val, trainer.precision)
        return arguments, dict(model.hparams), limits, options

    def progress(self) -> Progress:
        """Return what the trainer's objects do not keep."""
        timers = [timer.state_dict() for timer in self._callbacks("Timer")]
        return Progress(self._trainer.should_stop, timers)

    def _callbacks(self, *names: str) -> list[Any]:
        kinds = tuple(getattr(self._module("callbacks"), name) for name in names)
        return [callback for callback in self._trainer.callbacks if isinstance(callback, kinds)]

    def iterators(self) -> list[Any]:
        """Return the iterator of each loader."""
        return list(self._combined_iterator().iterators)

    def _combined_iterator(self) -> Any:
        return self._trainer.fit_loop._combined_loader._iterator

    def checkpoint(self) -> Checkpoint:
        """Return what `Trainer.save_checkpoint` would write."""
        content = self._trainer._checkpoint_connector.dump_checkpoint(False)
        return Checkpoint(content, [vars(logger).get("_version") for logger in self._trainer.loggers])

    @contextlib.contextmanager
    def picklable(self) -> Iterator[None]:
        """Leave out the iterators of the loaders and what a progress bar sets up."""
        with contextlib.ExitStack() as stack:
            stack.enter_context(replaced(self._combined_iterator(), iterators=[]))
            for bar in self._callbacks("RichProgressBar"):
                stack.enter_context(replaced(bar, _metric_component=None))
                stack.enter_context(replaced(sys, stdout=_beneath(sys.stdout), stderr=_beneath(sys.stderr)))
            yield

    def run(self) -> Any:
        """Make the call."""
        __tracebackhide__ = True
        trainer = self._trainer
        self.intercept(self._module("trainer.trainer").Trainer, "_run_stage", self._run_stage)
        self.intercept(type(trainer.fit_loop), "on_advance_start", self._begin_epoch)
        self.intercept(type(trainer.fit_loop.epoch_loop), "advance", self._begin_step)
        self.intercept(self._module("callbacks").ModelCheckpoint, "_save_checkpoint", self._write_file)
        self.intercept(self._module("callbacks").ModelCheckpoint, "file_exists", self._is_name_taken)
        if self.saved is None:
            return self.call()
        with self._prologue:
            if self.saved.checkpoint is None:
                self._prologue.enter_context(replaced(trainer, _fit_impl=self._continue))
            else:
                self._offer(self.saved.checkpoint)
            result = self.call()
        self._check_best_checkpoints()
        return result

    def _offer(self, checkpoint: Checkpoint) -> None:
        """Let the trainer load our checkpoint instead of the one at `ckpt_path`."""
        connector = self._trainer._checkpoint_connector

        def resume_start(path: Any = None, *args: Any, **kwargs: Any) -> None:
            connector._ckpt_path = path
            connector._loaded_checkpoint = checkpoint.content

        self._prologue.enter_context(replaced(connector, resume_start=resume_start))
        for logger, version in zip(self._trainer.loggers, checkpoint.versions, strict=True):
            if version is not None:
                logger._version = version

    def _continue(self, model: Any, *args: Any, **kwargs: Any) -> None:
        """Do what `Trainer._fit_impl` and `Trainer._run` do from the start of the loop on."""
        assert self.saved is not None
        trainer = self._trainer
        self._reconnect(self.saved)
        until_resumed = self._prologue.enter_context
        until_resumed(replaced(trainer.fit_loop, setup_data=do_nothing, reset=do_nothing))
        until_resumed(replaced(trainer.fit_loop, on_run_start=do_nothing))
        if self.saved.iterators is not None:
            self._combined_iterator().iterators = self.saved.iterators
            until_resumed(replaced(trainer.fit_loop, on_advance_start=do_nothing))
            until_resumed(replaced(trainer.fit_loop.epoch_loop, reset=do_nothing, on_run_start=do_nothing))

        self._is_in_own_loop = True
        with importlib.import_module("torch").autograd.set_detect_anomaly(trainer._detect_anomaly):
            trainer.fit_loop.run()

        hooks = self._module("trainer.call")
        trainer._teardown()
        hooks._call_callback_hooks(trainer, "on_fit_end")
        hooks._call_lightning_module_hook(trainer, "on_fit_end")
        hooks._call_teardown_hook(trainer)
        trainer.state.status = self._module("trainer.states").TrainerStatus.FINISHED
        trainer.state.stage = None

    def _reconnect(self, saved: Saved) -> None:
        """Make again what belongs to a process: the device, signal handlers, progress bars and clocks."""
        trainer = self._trainer
        model = trainer.lightning_module
        model.trainer = trainer
        trainer.should_stop = saved.progress.should_stop
        trainer.strategy.setup_environment()
        trainer._signal_connector.register_signal_handlers()
        trainer._last_val_time = time.monotonic()
        for timer, state in zip(self._callbacks("Timer"), saved.progress.timers, strict=True):
            timer.load_state_dict(state)
        for callback in self._callbacks("Timer", "ModelCheckpoint"):
            library_class(callback, self._package).on_train_start(callback, trainer, model)
        for bar in self._callbacks("ProgressBar"):
            kind = library_class(bar, self._package)
            kind.on_train_start(bar, trainer, model)
            if saved.iterators is not None:
                kind.on_train_epoch_start(bar, trainer, model)

    def _arrive(self) -> None:
        assert self.saved is not None
        self._prologue.close()
        self.saved.restore_random_states()
        self.saved = None

    def _run_stage(self, original: Callable[..., Any], trainer: Any) -> Any:
        if trainer is self._trainer:
            self._is_in_own_loop = True
            if self.saved is not None:  # the checkpoint is loaded, and the loop is about to shuffle its data
                # With `max_steps`, Lightning would take the checkpoint for one within an epoch.
                self._module("loops.loop")._Loop.restarting.fset(trainer.fit_loop, False)
                self._arrive()
        return original(trainer)

    def _begin_epoch(self, original: Callable[..., Any], loop: Any) -> Any:
        if loop.trainer is not self._trainer or not self._is_in_own_loop:
            return original(loop)
        if self.saved is not None:
            self._arrive()
        elif self._has_trained:
            self.listener.between_epochs()
        self._is_epoch_new = True
        self._is_in_own_loop = False
        try:
            return original(loop)
        finally:
            self._is_in_own_loop = True

    def _begin_step(self, original: Callable[..., Any], loop: Any, fetcher: Any) -> Any:
        if loop.trainer is self._trainer and self._is_in_own_loop:
            if self.saved is not None:
                self._arrive()
            elif not self._is_epoch_new and not fetcher.done:
                self.listener.between_steps()
            self._is_epoch_new = False
            self._has_trained = True
        return original(loop, fetcher)

    def _write_file(self, original: Callable[..., Any], callback: Any, trainer: Any, filepath: str) -> Any:
        """Record for later attempts a file that the latest snapshot does not know."""
        session = self.listener.session
        if (session.serial or session.checkpoint) and not os.path.lexists(filepath):
            with contextlib.suppress(DispatchError):  # a later attempt then chooses another name
                session.sink.remember({_WRITTEN: filepath, "number": self.listener.number})
        return original(callback, trainer, filepath)

    @functools.cached_property
    def _earlier_files(self) -> set[str]:
        """The files that this call has created in earlier attempts."""
        remembered = self.listener.session.sink.remembered()
        records = (each for each in remembered if type(each) is dict and _WRITTEN in each)
        return {record[_WRITTEN] for record in records if record["number"] == self.listener.number}

    def _is_name_taken(self, original: Callable[..., Any], callback: Any, filepath: str, trainer: Any) -> Any:
        """Let a step that runs again replace its own checkpoint, instead of adding one that ends in "-v1"."""
        is_kept = any(filepath in each.best_k_models for each in self._callbacks("ModelCheckpoint"))
        if filepath in self._earlier_files and not is_kept:
            return False
        return original(callback, filepath, trainer)

    def _check_best_checkpoints(self) -> None:
        for callback in self._callbacks("ModelCheckpoint"):
            best = callback.best_model_path
            if best and "://" not in best and not Path(best).exists():
                self.listener.session.note(
                    f"Lightning's best checkpoint, {best}, was written by an earlier attempt and no "
                    "longer exists"
                )


def _beneath(stream: Any) -> Any:
    """Return the stream that Rich has replaced while it draws a bar."""
    return (
        stream.rich_proxied_file if libraries.is_instance(stream, "rich.file_proxy", "FileProxy") else stream
    )


add_training("lightning.pytorch.trainer.trainer", LightningTraining)
add_training("pytorch_lightning.trainer.trainer", LightningTraining)
