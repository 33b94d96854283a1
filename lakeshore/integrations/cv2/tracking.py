"""Report the images that OpenCV reads. It returns None for a file that was not sent, instead of raising."""

import os

from lakeshore.tracking.native import add_opener

add_opener("cv2:imread", lambda filename, *_, **__: (filename, os.O_RDONLY))
