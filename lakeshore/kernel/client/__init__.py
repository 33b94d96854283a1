"""The front end's side of a kernel: the relay, the kernelspecs and the commands."""
