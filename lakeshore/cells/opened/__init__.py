"""Objects that have a file open for reading. The other process opens the same file again.

`sources` identifies the file by its path and content, so that the digest of a variable covers the file.
`reducers` opens the standard library's files, and helps integrations to open those of other libraries.
"""
