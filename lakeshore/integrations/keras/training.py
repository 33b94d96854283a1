"""Save and continue `keras.Model.fit` between epochs.

As with Keras's `BackupAndRestore`, a resumed call starts at a later epoch. It also keeps the state of the
callbacks, the seeds of the layers and the order of the data, which that callback loses.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import replaced
from lakeshore.cells.resume.frameworks.training import (
    Invocation,
    Listener,
    Training,
    do_nothing,
    plain_attributes,
    set_plain_attributes,
)
from lakeshore.integrations.keras.attributes import uses_tensorflow

_NEEDS: Final = Needs(
    "save `Model.fit`",
    ["keras.src.trainers.epoch_iterator:EpochIterator.reset"],
    attributes=["_initial_epoch"],
)
_NEEDS_OF_CALLBACKS: Final = Needs(_NEEDS.action, attributes=["_model", "_progbar"])
_REPEATABLE_ADAPTERS: Final = ("ArrayDataAdapter", "PyDatasetAdapter", "TorchDataLoaderAdapter")
"""The adapters whose order depends only on their epoch, the saved dataset and the global generators."""


class Progress(NamedTuple):
    """The next epoch, and the count by which the adapter of the data seeds its order."""

    epoch: int
    data_epoch: int | None


class Checkpoint(NamedTuple):
    """The values of the model's variables, and the attributes of the callbacks."""

    values: list[Any]
    callbacks: list[dict[str, Any]]


class KerasTraining(Training):
    """A call of `Model.fit`."""

    CLASS = "Model"
    METHOD = "fit"

    def __init__(self, call: Invocation, listener: Listener) -> None:
        super().__init__(call, listener)
        self._model = call.owner
        self._epoch: int | None = None
        self._data: Any = None
        self._callbacks: list[Any] = []

    def obstacle(self) -> str | None:
        """Return why the call cannot be saved at all, or None."""
        if sys.modules["keras"].distribution.distribution() is not None:
            return "`Model.fit` distributes the model over several devices. Use `BackupAndRestore`"
        callbacks = sys.modules["keras"].callbacks.CallbackList(model=object())  # a sample for its attributes
        return _NEEDS.problem("keras", self._model) or _NEEDS_OF_CALLBACKS.problem("keras", callbacks)

    def can_be_pickled(self) -> bool:
        """Return whether the model can be pickled without loss."""
        return not uses_tensorflow()

    def weights(self) -> list[Any]:
        """Return the values of the model's variables, which include the seeds of its layers."""
        return [variable.numpy() for variable in self._model.variables]

    def inputs(self) -> Any:
        """Return the data and the arguments."""
        arguments = self.call.bind().arguments
        del arguments["self"]
        callbacks = sys.modules["keras"].tree.flatten(arguments.pop("callbacks", None))
        return arguments, [type(callback).__name__ for callback in callbacks]

    def progress(self) -> Progress:
        """Return the position of the loop."""
        assert self._epoch is not None
        return Progress(self._epoch, vars(self._data.data_adapter).get("_epoch"))

    def checkpoint(self) -> Checkpoint:
        """Return what `BackupAndRestore` would write, and the state that it omits."""
        values = [variable.numpy() for variable in self._variables()]
        return Checkpoint(values, [plain_attributes(callback) for callback in self._callbacks])

    def _variables(self) -> list[Any]:
        return [*self._model.variables, *getattr(self._model.optimizer, "variables", ())]

    def run(self) -> Any:
        """Make the call."""
        __tracebackhide__ = True
        callbacks = sys.modules["keras"].callbacks.CallbackList
        self.intercept(sys.modules["keras.src.trainers.epoch_iterator"].EpochIterator, "reset", self._reset)
        self.intercept(callbacks, "on_train_begin", self._begin_training)
        self.intercept(callbacks, "on_epoch_begin", self._begin_epoch)
        if self.saved is None:
            return self.call()
        bound = self.call.bind()
        bound.arguments["initial_epoch"] = self.saved.progress.epoch
        given = bound.arguments.get("callbacks")
        if self.saved.checkpoint is None and not isinstance(given, callbacks):
            listed = sys.modules["keras"].tree.flatten(given) if given else []
            history = self._model.history
            bound.arguments["callbacks"] = listed if history in listed else [*listed, history]
        return self.call.function(*bound.args, **bound.kwargs)

    def _reset(self, original: Callable[..., Any], data: Any) -> Any:
        """Learn of the iterator over the training data, which is the first that `fit` resets."""
        if self._data is not None:
            return original(data)
        self._data = data
        if self.saved is None or self.saved.checkpoint is not None:
            return original(data)
        with contextlib.ExitStack() as stack:
            dataset = getattr(data.data_adapter, "py_dataset", None)
            if dataset is not None:  # it has already prepared the next epoch
                stack.enter_context(replaced(dataset, on_epoch_end=do_nothing))
            return original(data)

    def _begin_training(self, original: Callable[..., Any], callbacks: Any, *args: Any, **kwargs: Any) -> Any:
        if not self._is_own(callbacks):
            return original(callbacks, *args, **kwargs)
        self._callbacks = callbacks.callbacks
        saved = self.saved
        if saved is None:
            return original(callbacks, *args, **kwargs)
        if saved.checkpoint is None:
            bars = [each for each in self._callbacks if each is callbacks._progbar]
            with replaced(callbacks, callbacks=bars):  # the others would reset their state
                original(callbacks, *args, **kwargs)
        else:
            original(callbacks, *args, **kwargs)
            self._load(saved.checkpoint)
        self._model._initial_epoch = None  # a `BackupAndRestore` has set it to an epoch of its own
        self._position_data(saved.progress)
        saved.restore_random_states()
        self.saved = None
        return None

    def _is_own(self, callbacks: Any) -> bool:
        return vars(callbacks).get("_model") is self._model  # a list that the user has made may have none

    def _load(self, checkpoint: Checkpoint) -> None:
        for variable, value in zip(self._variables(), checkpoint.values, strict=True):
            variable.assign(value)
        for callback, attributes in zip(self._callbacks, checkpoint.callbacks, strict=True):
            set_plain_attributes(callback, attributes)

    def _position_data(self, progress: Progress) -> None:
        adapter = self._data.data_adapter
        if progress.data_epoch is not None:
            adapter._epoch = progress.data_epoch
        if self._data.steps_per_epoch or type(adapter).__name__ not in _REPEATABLE_ADAPTERS:
            self.listener.session.note(
                f"Keras has read its data from the start in epoch {progress.epoch + 1}, so the batches may "
                "differ from those of an uninterrupted run"
            )

    def _begin_epoch(
        self, original: Callable[..., Any], callbacks: Any, epoch: int, *args: Any, **kwargs: Any
    ) -> Any:
        if self._is_own(callbacks):
            has_trained = self._epoch is not None
            self._epoch = epoch
            if has_trained:
                self.listener.between_epochs()
        return original(callbacks, epoch, *args, **kwargs)
