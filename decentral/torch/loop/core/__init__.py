"""The steps of one model, for any method. Start reading at `training`."""
