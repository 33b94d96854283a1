"""Let any package ask about a user's library without naming or importing it.

`registry` finds a library's integration and its plain `facts`, `features` collects its behavior, and
`imports` notices when the library is imported. The integrations are in `lakeshore.integrations`.
"""
