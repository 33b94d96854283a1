"""Read, send and watch a large container without a Python call for each of its objects.

A *bulk* is such a container with the containers and plain instances in it. These are its *parts*, and it
refers to each of them once. Other objects in it, such as classes, arrays and a dict that all rows share, are
*foreign*, and are pickled as anywhere else. A container that has mostly those is no bulk, and takes longer.

Each part still has a number in the `Table`, so that it keeps its identity and is updated in place. Both
processes find the same order by going through the container level by level (`columns`).

`reading` recognizes a bulk and computes its digest, `transfer` pickles it, and `watching` finds its changes.
`slices` is faster for a sender that will get no updates, and therefore only needs to count the parts.
"""
