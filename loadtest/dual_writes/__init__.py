"""The same load and the same outage of Redis for four ways to publish: hybrid, polling only, and two dual writes."""
