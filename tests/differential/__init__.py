"""Compare `%%lakeshore run` with a plain kernel, on generated projects that are edited between two kernels.

In the directory tests/, ``python -m differential --cases N`` prints each case that fails, and then the
counts. ``--seed S --cases 1`` repeats one case. Odd seeds run without inotify.
"""
