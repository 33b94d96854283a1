"""Pieces of cells. Their files tell a test how far a cell has come, and let it continue."""

RUN = "%%lakeshore run q\n"
COUNT = "open('runs', 'a').write('x')\n"
"""A line that counts how often a cell has run."""
HOLD = COUNT + "import os, time\nwhile not os.path.exists('go'): time.sleep(0.02)\n"
"""Lines that count, and wait for the file `go`."""
GATE = "import os, time\nopen('started', 'w').close()\nwhile not os.path.exists('go'): time.sleep(0.05)"
"""Lines that create the file `started`, and wait for the file `go`."""
