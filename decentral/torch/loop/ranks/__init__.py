"""Which ranks take part, and their collective calls. `roster` and `calls` do so while ranks hang or die."""
