"""The parts of models that cannot be pickled."""
