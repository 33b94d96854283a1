"""Save the whole namespace of a kernel between cells and within long ones, and restore it."""
