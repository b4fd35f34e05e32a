"""The node process: assembles the components, schedules their work, and starts and stops them in order."""
