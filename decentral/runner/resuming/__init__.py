"""How a run continues: from a stored result, from a checkpoint, on private disks, or after a loss of agents."""
