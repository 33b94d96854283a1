"""Show rich output as plain text, for a shell: `bundles` of MIME types, their `markup`, and `widgets`."""
