"""The set-up of a run, from its configuration to a `Setup`. Start reading at `prepare`."""
