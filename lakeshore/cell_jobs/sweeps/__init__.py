"""`%%lakeshore run --grid`: one background job of an unchanged cell for each combination of values.

Each job runs the cell with its values typed into the cell's own assignments (`axes`). It is therefore an
ordinary job of a cell: it is compared, resumed and loaded like any other. The user is told which
statements of earlier cells belong in the swept one.
"""
