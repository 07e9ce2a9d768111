"""The run folder: its lock, its files, and their readers and writers."""
