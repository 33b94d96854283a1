"""The pickle of a Shapely geometry lacks its precision grid."""
