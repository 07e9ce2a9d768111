"""The figures of a report. `figures` has their common style, and `plots` lists them."""
