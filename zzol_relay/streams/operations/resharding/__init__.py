"""Moves a stream's entries, groups and projections to new shards."""
