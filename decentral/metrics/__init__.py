"""The rows of the trace: which metrics exist, and how the ranks compute them. Start reading at `rows`."""

from decentral._compat.imports import keep_former_names

keep_former_names(__name__)
