"""When an attempt ends, for which cause, and what the user can do about it. Start reading at `judge`."""
