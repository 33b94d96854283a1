"""``%lakeshore undo``: give a running kernel the variables of an earlier save.

Only the values that differ are loaded, so the time depends on the change, and objects that no save has stay.

============  ==========================================================================
`command`     Recognizes the cells that ask for this.
`timeline`    Knows which save has the state before each cell, and runs the command.
`features`    What integrations add to an undo.
`replacing`   Loads the differing values, all or none, and keeps their ties to unsaved ones.
============  ==========================================================================
"""
