"""Code that exists only for the programs and the stored work of older releases. A new run needs none of its results.

Each module belongs to the layer of the package that calls it, so this file imports none of them.
"""
