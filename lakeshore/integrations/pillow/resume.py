"""A cache of images does not prevent a snapshot."""

from lakeshore.cells.resume.features import CLASSES, Usage

CLASSES.add("PIL.Image:Image", Usage.CONSTANT)
