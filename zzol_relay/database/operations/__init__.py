"""The SQL of operators: the command line and the dashboard."""
