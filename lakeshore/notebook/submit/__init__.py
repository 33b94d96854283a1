"""The kernel's side of `%%lakeshore submit`: which part of a cell is sent, and what the user is told."""
