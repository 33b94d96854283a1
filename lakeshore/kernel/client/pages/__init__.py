"""Give a page that was closed what it has missed. A *page* is one client session of a notebook.

A page with our JupyterLab extension gets the stored messages, and shows them in their cells (`extension`).
Any other page gets a summary in its next cell (`history`).
"""
