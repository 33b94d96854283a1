"""What a running job writes to the plane: its log, values, reports and checkpoints."""
