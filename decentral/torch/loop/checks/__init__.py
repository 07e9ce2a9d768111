"""The error messages and warnings of `join`. Nothing here changes a weight."""
