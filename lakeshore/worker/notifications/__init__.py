"""Tell the user that jobs have finished."""
