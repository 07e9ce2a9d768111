"""Which method the arguments of `join` select. Start reading at `rules.RULES`."""
