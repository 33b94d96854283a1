"""Show rich output as plain text, for a shell: the `markup` of displays, and `widgets`."""
