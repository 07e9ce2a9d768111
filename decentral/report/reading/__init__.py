"""Stored runs as data: their groups over seeds, their targets and their costs. Start reading at `runs`."""
