"""Keep the directory of a kernel on a host like that of its notebook.

In the relay, a `sync` has a `sender` and a `Receiver`. They call the `depot`, a process on the host with an
ssh session of its own, so files travel whether or not a keeper runs. A file that has not been sent has a
placeholder. In the kernel and in the Python programs that it starts, `shipping.kernel_guard` asks for it.

A *name* is relative to the notebook's directory, and a *path* is absolute.
"""
