"""The rows of the trace: which metrics exist, and how the ranks compute them. Start reading at `rows`."""
