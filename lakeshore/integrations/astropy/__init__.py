"""The tables and open FITS files of Astropy."""
