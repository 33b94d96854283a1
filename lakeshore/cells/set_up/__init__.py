"""Carry what the user's statements change in installed libraries between a kernel and its jobs.

Both processes watch their top-level statements (`recorder`), and exchange the result as settings (`record`).

- An **attribute** that the user's code assigns, as in ``Image.MAX_IMAGE_PIXELS = None``, travels by its
  present value, if that is plain data or code.
- A top-level **call** that sets a library up, as ``tqdm.pandas()`` does, is repeated once. It
  must have used no file, network or program, and its arguments must be plain data or code (`statements`).
- Any other change is **named** in the other process, before the first statement that uses that library.
"""
