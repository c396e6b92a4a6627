"""What the processes of a deployment tell each other: heartbeats, streams and pauses."""
