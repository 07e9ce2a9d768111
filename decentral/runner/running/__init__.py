"""One attempt: its rounds, signals and logs, and what it writes to the run folder. Start reading at `attempt`."""
