"""Live panels: what they read from a plane, and where they appear. `lakeshore.notebook.render` draws them."""
