"""`%%lakeshore run --grid`: one background job of an unchanged cell for each combination of values.

The inputs of each job are collected while its values are in place (`axes`), so a job of a sweep is an
ordinary job of a cell: it is compared, resumed and loaded like any other. If earlier statements depend on
the values, the job runs those first (`upstream`), with the values typed in (`sites`).
"""
