"""The pickles of Pint's quantities lose their unit registry."""
