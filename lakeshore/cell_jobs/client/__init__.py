"""The kernel's side of `%%lakeshore run`. The worker's side is in `lakeshore.cells`."""
