"""The weights of the model on this rank. Nothing here communicates."""
