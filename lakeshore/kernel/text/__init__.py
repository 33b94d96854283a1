"""Show rich output as plain text, for a shell."""
