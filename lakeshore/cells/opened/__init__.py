"""Objects that depend on a file. If it is open for reading, the other process opens the same file again.

`sources` identifies the file by its path and content, so that the digest of a variable covers the file.
`reducers` opens the standard library's files, and helps integrations to open those of other libraries.

`writers` finds the objects that store their state in files. `written` loads them only beside unchanged
files, and `functions.finalizers` keeps their spare copies from writing.
"""
