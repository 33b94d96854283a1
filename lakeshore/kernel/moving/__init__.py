"""Give a kernel the variables of one that has another kernelspec, and so may be on another machine.

==========  ================================================================================
`hint`      Tells a notebook that another of its kernels has newer variables.
`transfer`  Copies the missing pieces of that kernel's newest save, through the relay.
`endpoint`  Reads and writes those pieces on either machine.
==========  ================================================================================
"""
