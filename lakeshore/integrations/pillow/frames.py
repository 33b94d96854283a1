"""The size of an image, so that the debugger can have a copy of a small one."""

from lakeshore.cells.frame_copies import SIZES

SIZES.add("PIL.Image:Image", lambda image: image.width * image.height * len(image.getbands()))
