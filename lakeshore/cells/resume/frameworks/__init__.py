"""Save the training calls of Transformers, Lightning and Keras, whose loops are not in the cell.

If a statement of the cell makes the call, the snapshot has the variables as they are between two steps, and
the call with its arguments. A later attempt continues that call, and nothing else runs again.

If other code makes the call, or the variables cannot be saved, only a checkpoint of the training is added to
the previous snapshot. A later attempt runs the code up to the call again, and uses the checkpoint if the call
has the same inputs.
"""
