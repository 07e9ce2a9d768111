"""Automatic choice of the step sizes, local steps and compressor that are "auto". Start reading at `resolve`."""
