"""Record which files and other inputs running code uses. `lakeshore.reuse` draws the conclusions."""
