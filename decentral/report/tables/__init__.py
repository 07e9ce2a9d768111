"""The comparison of runs as rows, columns and notes, and its text forms. Start reading at `comparison`."""
