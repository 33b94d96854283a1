"""Report the files that h5py opens."""

import os

from lakeshore.tracking.native import OVERWRITE, add_opener

_FLAGS = {"w": OVERWRITE, "r": os.O_RDONLY, "r+": os.O_RDWR, "a": os.O_RDWR | os.O_CREAT}
_CREATE = os.O_RDWR | os.O_CREAT | os.O_EXCL

add_opener("h5py._hl.files:make_fid", lambda name, mode, *_, **__: (name, _FLAGS.get(mode, _CREATE)))
