"""The parts of models that cannot be pickled, and modules that stored pickles refer to."""
