"""What operators see of a running program: its log, its histograms and the commands that it suggests."""
