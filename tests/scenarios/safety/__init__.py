"""One scenario for each safety rule. `finds` names the planted bugs that must make a scenario fail."""
