"""``%lakeshore undo``: give a running kernel the variables of an earlier save.

Only the values that differ are loaded, so the time depends on the change, and objects that no save has stay.

============  ==========================================================================
`command`     Recognizes the cells that ask for this.
`timeline`    Knows which save has the state before each cell, and runs the command.
`ties`        Finds what saved values share with unsaved ones, which an undo must not separate.
`graphs`      Makes autograd graphs fail at the tensors that an undo replaces.
`features`    What integrations add to these.
`replacing`   Loads the differing values, either all of them or none.
============  ==========================================================================
"""
